// Updates elements in place, so that they keep their focus, scroll position and selection.

/**
 * Make the children of `parent` equal to `models`, which are new nodes.
 *
 * A model updates the existing child that has its `key` property, or else the next one with the same tag. A `details`
 * element stays as the user has left it.
 */
export function patch(parent, models) {
  const focused = document.activeElement;
  patchChildren(parent, models);
  // Moving an element removes its focus.
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

function identify(node) {
  return `${node.nodeName} ${node.key ?? ""}`;
}

function patchChildren(parent, models) {
  const unused = new Map();
  for (const child of [...parent.childNodes].reverse()) {
    if (!unused.has(identify(child))) unused.set(identify(child), []);
    unused.get(identify(child)).push(child);
  }

  const children = models.map((model) => {
    const child = unused.get(identify(model))?.pop();
    if (child) patchNode(child, model);
    return child ?? model;
  });
  for (const child of [...unused.values()].flat()) child.remove();

  let next = parent.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling;
    else parent.insertBefore(child, next);
  }
}

function patchNode(node, model) {
  if (node instanceof Text) {
    // Appending keeps a selection in the earlier text.
    if (!model.data.startsWith(node.data)) node.data = model.data;
    else if (model.length > node.length) node.appendData(model.data.slice(node.length));
    return;
  }

  for (const name of new Set([...node.getAttributeNames(), ...model.getAttributeNames()])) {
    const value = model.getAttribute(name);
    if (name === "open" || value === node.getAttribute(name)) continue;
    if (value === null) node.removeAttribute(name);
    // The content security policy forbids setting this attribute.
    else if (name === "style") node.style.cssText = model.style.cssText;
    else node.setAttribute(name, value);
  }
  node.onclick = model.onclick;
  patchChildren(node, [...model.childNodes]);
}
