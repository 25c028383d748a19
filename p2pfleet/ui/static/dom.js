// Build elements and update the page in place. Strings always become text nodes, never markup.

const SVG = new Set(["svg", "g", "path", "line", "marker"]);
const HANDLERS = ["onclick", "onchange", "oninput", "onsubmit", "onkeydown"];

/** Create an element: h("p.note", {title: "x"}, "text", child, [more]). Falsy children are dropped. */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  const attributes = rest[0]?.constructor === Object ? rest.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(name)) element[name] = value;
    else if (name === "style") for (const pair of Object.entries(value)) element.style.setProperty(...pair);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : value);
  }
  if (classes.length) element.classList.add(...classes.filter(Boolean));
  const plain = SVG.has(tag) || tag === "option" || tag === "textarea" || classes.includes("long");
  element.append(...present(rest).flatMap((child) => (typeof child === "string" && !plain ? breakable(child) : child)));
  return element;
}

/** Let only a long word, such as an id or a path, break anywhere. CSS alone cannot tell it from "digits". */
function breakable(text) {
  return text.split(/(\S{21,})/).map((part, index) => (index % 2 ? h("span.long", part) : part)).filter(Boolean);
}

function present(children) {
  return children.flat(Infinity).filter((child) => child || child === 0);
}

/**
 * Make the children of `parent` equal to `wanted`, reusing nodes so that focus and selection stay.
 * Elements are matched by data-key, else by position. One with data-keep is left as the user has it.
 * A control with data-live takes the wanted value, unless the user is typing in it.
 */
export function morph(parent, wanted) {
  const old = [...parent.childNodes];
  const keyed = new Map(old.filter((node) => node.dataset?.key).map((node) => [node.dataset.key, node]));
  const unkeyed = old.filter((node) => !node.dataset?.key).values();
  const next = present(wanted).map((node) => {
    const match = node.dataset?.key ? keyed.get(node.dataset.key) : unkeyed.next().value;
    keyed.delete(node.dataset?.key);
    return match?.nodeName === node.nodeName ? patch(match, node) : node;
  });
  const kept = new Set(next);
  for (const node of old) if (!kept.has(node)) node.remove();
  next.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
}

function patch(old, fresh) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return old;
  }
  if (old.hasAttribute("data-keep") && fresh.hasAttribute("data-keep")) return old;
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) === value) continue;
    // The content security policy allows styles only through the CSS object model.
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  const { value, checked } = fresh;
  for (const name of HANDLERS) old[name] = fresh[name];
  morph(old, [...fresh.childNodes]);
  if (old.hasAttribute("data-live") && !(old.type === "number" && old === document.activeElement)) {
    if (old.type === "checkbox") old.checked = checked;
    else if (old.value !== value) old.value = value;
  }
  return old;
}
