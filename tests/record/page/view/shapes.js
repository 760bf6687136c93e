// Updates elements in place, so that they keep their focus and their animations from frame to frame.

// Makes these the children of `parent`. Each has a `key`, its `html`, and its attributes. Only what differs is touched.
function place(parent, tag, items) {
  const known = parent.byKey ??= new Map();
  const keys = new Set(items.map(item => item.key));
  for (const [key, element] of known) {
    if (keys.has(key)) continue;
    if (element.contains(document.activeElement)) $('pause').focus({ preventScroll: true });
    element.remove();
    known.delete(key);
  }

  return items.map(({ key, ...parts }, n) => {
    if (!known.has(key)) known.set(key, document.createElementNS(parent.namespaceURI, tag));
    const element = known.get(key);
    if (parent.children[n] !== element) parent.insertBefore(element, parent.children[n] ?? null);
    return update(element, parts);
  });
}

function update(element, parts) {
  const shown = element.parts ??= {};
  for (const [name, value] of Object.entries(parts)) {
    if (name in shown && shown[name] === value) continue;
    shown[name] = value;
    if (name === 'html') element.innerHTML = value;
    else if (value === undefined) element.removeAttribute(name);
    else element.setAttribute(name, value);
  }
  return element;
}

// Returns the names whose values are true, as a list of classes.
const classes = flags => Object.keys(flags).filter(name => flags[name]).join(' ');
