// Opens a run in the lab, which fills the window. All runs share one copy of the lab's code.
'use strict';
const lab = JSON.parse(document.getElementById('lab').textContent);
const viewer = document.getElementById('viewer');
const buttons = [...document.querySelectorAll('.run')];

function watch(button) {
  const frame = document.createElement('iframe');
  frame.title = button.textContent;
  frame.srcdoc = lab.replace('"runs":[]', () => `"runs":[${button.nextElementSibling.textContent}]`);
  frame.onload = () => {
    frame.focus();
    // The lab's own dialogs get the key first.
    frame.contentDocument.addEventListener('keydown', ({ key }) => {
      if (key === 'Escape' && !frame.contentDocument.querySelector('dialog[open]')) leave();
    });
  };

  viewer.querySelector('iframe')?.remove();
  viewer.append(frame);
  viewer.showModal();
}

function leave() {
  if (!viewer.open) return;
  viewer.close();
  history.back();
}

// An open run has its own entry in the history, so the browser's Back button closes it.
function followHistory() {
  const button = buttons[history.state?.run];
  if (button) watch(button); else viewer.close();
}

buttons.forEach((button, run) => {
  button.onclick = () => {
    history.pushState({ run }, '');
    watch(button);
  };
});
document.getElementById('close').onclick = leave;
viewer.oncancel = leave;
viewer.onclose = () => { if (!viewer.open) viewer.querySelector('iframe')?.remove(); };
addEventListener('popstate', followHistory);
followHistory();
