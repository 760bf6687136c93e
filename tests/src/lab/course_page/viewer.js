// Opens a run in the lab, which fills the window. All runs share one copy of the lab's code.
'use strict';
const lab = JSON.parse(document.getElementById('lab').textContent);
const viewer = document.getElementById('viewer');

function watch(button) {
  const frame = document.createElement('iframe');
  frame.title = button.textContent;
  frame.srcdoc = lab.replace('"runs":[]', () => `"runs":[${button.nextElementSibling.textContent}]`);
  frame.onload = () => {
    frame.focus();
    // The lab's own dialogs get the key first.
    frame.contentDocument.addEventListener('keydown', ({ key }) => {
      if (key === 'Escape' && !frame.contentDocument.querySelector('dialog[open]')) viewer.close();
    });
  };

  viewer.querySelector('iframe')?.remove();
  viewer.append(frame);
  viewer.showModal();
}

for (const button of document.querySelectorAll('.run')) button.onclick = () => watch(button);
document.getElementById('close').onclick = () => viewer.close();
viewer.onclose = () => { if (!viewer.open) viewer.querySelector('iframe')?.remove(); };
