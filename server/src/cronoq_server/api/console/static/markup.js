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

export const html = (...template) => reveal(parse(...template));
