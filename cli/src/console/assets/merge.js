// Updates the document in place, so that a refresh keeps the focus, the selection, the scroll positions and the input.

/**
 * Makes `old` equal to `fresh`. Nodes of `fresh` may move into `old`.
 * @param {Element} old
 * @param {Element} fresh
 */
export function merge(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  // A number input takes the server's new value, unless the user has edited the input.
  const follows = old instanceof HTMLInputElement && old.type === "number" && old.value === old.defaultValue;
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (follows && old.value !== old.defaultValue) old.value = old.defaultValue;
  mergeChildren(old, fresh);
}

/** @param {Node} node */
function idOf(node) {
  return node instanceof Element ? node.getAttribute("id") : null;
}

/**
 * Children with an ID are matched by that ID, and the others by their order.
 * @param {Element} old
 * @param {Element} fresh
 */
function mergeChildren(old, fresh) {
  const wanted = new Set([...fresh.children].map(idOf));
  /** @type {Map<string, ChildNode>} */
  const byId = new Map();
  for (const child of [...old.children]) {
    const id = idOf(child);
    if (id && wanted.has(id)) byId.set(id, child);
    else if (id) child.remove();
  }
  let next = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const id = idOf(child);
    const candidate = id ? byId.get(id) : next;
    const match = candidate?.nodeName === child.nodeName && idOf(candidate) === id ? candidate : null;
    if (match && match === next) next = next.nextSibling;
    else old.insertBefore(match ?? child, next);
    if (match instanceof Element && child instanceof Element) merge(match, child);
    else if (match && match.nodeValue !== child.nodeValue) match.nodeValue = child.nodeValue;
  }
  while (next) {
    const surplus = next;
    next = next.nextSibling;
    surplus.remove();
  }
}
