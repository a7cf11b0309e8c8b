// @ts-check
// Updates a DOM tree in place, so that hover, focus and scroll positions survive. Siblings are matched by `data-key`, or else by order.
// The children of an element with `data-keep` belong to the user or to another script, and are left alone.

/** @param {Node} node */
function keyOf(node) {
  return node instanceof Element ? node.getAttribute("data-key") : null;
}

/**
 * @param {Node} shown
 * @param {Node} wanted
 */
function patchNode(shown, wanted) {
  if (!(shown instanceof Element && wanted instanceof Element)) {
    if (shown.nodeValue !== wanted.nodeValue) shown.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of shown.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  if (!shown.hasAttribute("data-keep")) patchChildren(shown, wanted);
}

/**
 * Makes the children of `shown` equal to those of `wanted`, from which it takes the new ones.
 * @param {Element} shown
 * @param {Element} wanted
 */
export function patchChildren(shown, wanted) {
  const children = [...wanted.childNodes];
  const keys = new Set(children.map(keyOf));
  /** @type {Map<string, ChildNode>} */
  const keyed = new Map();
  for (const child of [...shown.childNodes]) {
    const key = keyOf(child);
    if (key === null) continue;
    if (keys.has(key) && !keyed.has(key)) keyed.set(key, child);
    else child.remove();
  }
  let cursor = shown.firstChild;
  for (const child of children) {
    const key = keyOf(child);
    const candidate = key === null ? (cursor && keyOf(cursor) === null ? cursor : null) : keyed.get(key);
    if (key !== null) keyed.delete(key);
    if (candidate?.nodeName !== child.nodeName) {
      shown.insertBefore(child, cursor);
      continue;
    }
    // Moving an element resets its state, so remove what is in its way instead.
    while (cursor && cursor !== candidate && keyOf(cursor) === null) cursor = removeAndAdvance(cursor);
    if (cursor === candidate) cursor = candidate.nextSibling;
    else shown.insertBefore(candidate, cursor);
    patchNode(candidate, child);
  }
  while (cursor) cursor = removeAndAdvance(cursor);
}

/** @param {ChildNode} node */
function removeAndAdvance(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}
