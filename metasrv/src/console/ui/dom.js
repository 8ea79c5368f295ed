// Pages describe what they show, and `patch` changes only what differs. So focus, selections and typed text outlast new data.
// Text enters the document here alone, and never as markup.

const SVG = "http://www.w3.org/2000/svg";
const described = new WeakMap();

/** Describes an element, such as `h("a.dim", { href }, "text")`. Attributes may be left out; `key` identifies it in a list. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const hasAttributes = children[0]?.constructor === Object && !children[0].tag;
  const { key, ...attributes } = hasAttributes ? children.shift() : {};
  attributes.class = [...classes, attributes.class].filter(Boolean).join(" ") || null;
  return { tag, key, attributes, children };
}

/** Spells out control characters, and those that would reverse the text behind them. */
export function visible(text) {
  return String(text).replace(/[\p{Cc}\p{Bidi_Control}]/gu, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);
}

/** Each child with a name that stays the same while its neighbours come and go. */
function named(child, place = "") {
  if (Array.isArray(child)) return child.flatMap((each, index) => named(each, `${place}/${each?.key ?? index}`));
  return child || child === 0 ? [[`${place} ${child.tag}`, child]] : [];
}

function create(tag, parent) {
  if (!tag) return document.createTextNode("");
  return document.createElementNS(tag === "svg" ? SVG : parent.namespaceURI, tag);
}

function setAttributes(element, before, now) {
  for (const name in { ...before, ...now }) {
    const value = now[name] ?? false;
    if (now[name] === before?.[name]) continue;
    if (name.startsWith("on")) element[name] = value || null;
    else if (value === false) element.removeAttribute(name);
    else element.setAttribute(name, name === "value" ? value : visible(value));
  }
}

/** Makes the children of an element what is described. */
export function patch(parent, children) {
  const wanted = new Map(named(children));
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    const name = described.get(node)?.name;
    if (wanted.has(name)) kept.set(name, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [name, child] of wanted) {
    const node = kept.get(name) ?? create(child.tag, parent);
    if (child.tag) {
      setAttributes(node, described.get(node)?.attributes, child.attributes);
      patch(node, child.children);
    } else if (node.textContent !== visible(child)) {
      node.textContent = visible(child);
    }
    described.set(node, { name, attributes: child.attributes });
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** Has the page drawn again soon. */
export function redraw() {
  dispatchEvent(new Event("redraw"));
}
