// The `html` tag of all pages. It shows characters that reorder text as escapes, so that a key such
// as "invoice\u202efdp.exe" cannot pose as another one. Links, form values and copies keep them.
import { html as parse } from "./lib/preact.js";

const REORDERING = /[\u2028-\u202e\u2066-\u2069]/g;

export const visible = (text) => text.replace(REORDERING, (one) => `\\u${one.charCodeAt(0).toString(16)}`);

function reveal(node) {
  if (typeof node === "string") return visible(node);
  if (Array.isArray(node)) return node.map(reveal);
  if (node?.props?.children) node.props.children = reveal(node.props.children);
  return node;
}

// When one of a component's several roots disappears, this version of Preact can move the next one to the
// top. In a list of their own that ends with an empty text, it always finds the node that follows.
const anchored = (roots) => (Array.isArray(roots) ? [[...roots, ""]] : roots);

export const html = (...template) => anchored(reveal(parse(...template)));
