// Builds Preact elements. Strings always become text, so a name cannot inject markup.

import {h, isValidElement} from "preact";

// Control characters are invisible, and bidirectional ones reorder the text that follows them.
const invisible = /[\x00-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2066-\u2069]/g;
const escapeCharacter = c => "\\u" + c.charCodeAt(0).toString(16).padStart(4, "0");

function printable(child) {
  if (typeof child === "string") return child.replace(invisible, escapeCharacter);
  return Array.isArray(child) ? child.map(printable) : child;
}

const isProps = value => value?.constructor === Object && !isValidElement(value);

// el creates an element from a component or a tag with classes, optional properties, and children:
// el("td.number", {title: "…"}, "text").
export function el(type, ...children) {
  const props = isProps(children[0]) ? {...children.shift()} : {};
  if (typeof type !== "string") return h(type, props, ...children);
  const [tag, ...classes] = type.split(".");
  props.class = [...classes, props.class].filter(Boolean).join(" ") || undefined;
  return h(tag, props, ...printable(children));
}

// joined puts a separator between the parts that are present.
export const joined = (parts, separator = " · ") =>
  parts.filter(Boolean).flatMap((part, i) => i ? [separator, part] : [part]);
