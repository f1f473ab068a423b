// Turns the input of the lookup form into the request fields for a prompt's tenant, tags and LoRA adapter.

import {tagList} from "./format.js";

function splitPair(text, what, form) {
  const at = text.indexOf("=");
  if (at < 1) throw new Error(`“${text.slice(0, 40)}” is not ${what}. Enter ${form}.`);
  return [text.slice(0, at), text.slice(at + 1)];
}

// parseScope returns only the fields that have a value.
export function parseScope({tenant, tags, adapter}) {
  const scope = {};
  if (tenant) scope.cache_salt = tenant;
  const pairs = tags.split("\n").filter(line => line.trim()).map(line => splitPair(line, "a tag", "name=value"));
  if (pairs.length) scope.tags = Object.fromEntries(pairs);
  if (adapter.trim()) {
    [scope.lora_name, scope.lora_path] = splitPair(adapter.trim(), "an adapter", "name=path, as in --lora-modules");
  }
  return scope;
}

// scopeFacts describes those fields as [name, value] pairs. The quotes show stray spaces.
export const scopeFacts = ({cache_salt: tenant, tags, lora_name: adapter, lora_path: path}) => [
  ["Tenant", tenant ? `“${tenant}”` : "none"],
  ["LoRA adapter", adapter && `${adapter}=${path}`],
  ["Tags", tagList(tags)],
];
