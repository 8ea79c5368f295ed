// A minimal virtual DOM. `patch` changes only the nodes that differ, so focus, selections and typed text survive updates.
// This is the only module that inserts text into the document, and it never parses text as markup.

const SVG = "http://www.w3.org/2000/svg";
const described = new WeakMap();

/** Creates a virtual element, such as `h("a.dim", { href }, "text")`. Attributes are optional; `key` identifies the element in a list. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const hasAttributes = children[0]?.constructor === Object && !children[0].tag;
  const { key, ...attributes } = hasAttributes ? children.shift() : {};
  attributes.class = [...classes, attributes.class].filter(Boolean).join(" ") || null;
  return { tag, key, attributes, children };
}

/** Escapes control characters and invisible formatting, such as U+202E. Keeps the joiners that some scripts and emoji need. */
export function visible(text) {
  return String(text).replace(/(?!\p{Join_Control})[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);
}

/** Flattens children into [name, child] pairs. A child's name is stable when its siblings are added or removed. */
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

/** Updates the DOM children of `parent` to match the virtual `children`. */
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

/** Schedules a redraw of the page. */
export function redraw() {
  dispatchEvent(new Event("redraw"));
}
