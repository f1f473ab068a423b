// Turns the input of the lookup form into token IDs.

import {query} from "./api.js";

const maxTokens = 1 << 20;

// parseTokenIds accepts "1, 2, 3", "0..1023", a response of /tokenize, or a log line that contains token IDs.
export function parseTokenIds(text) {
  const field = /(?:tokens|token_ids|input_ids)['"]?\s*[:=]\s*(\[[-\d,\s]*\])/.exec(text);
  const ids = [];
  for (const word of (field ? field[1] : text).split(/[\s,[\]]+/).filter(Boolean)) {
    if (!/^-?\d{1,15}(\.\.-?\d{1,15})?$/.test(word)) throw new Error(`“${word.slice(0, 40)}” is not a token ID.`);
    const [first, last = first] = word.split("..").map(Number);
    if (last < first) throw new Error(`The range ${word} ends before it begins.`);
    if (ids.length + last - first >= maxTokens) throw new Error(`The prompt has more than ${maxTokens} tokens.`);
    for (let id = first; id <= last; id++) ids.push(id);
  }
  if (!ids.length) throw new Error("Enter at least one token ID.");
  return ids;
}

// tokenize sends a text and a tokenizer.json file to the replica, and returns the token IDs.
export async function tokenize(text, file, addSpecialTokens) {
  if (!file) throw new Error("Select the model's tokenizer.json. It is in the same directory as the weights.");
  const tokenizer = await file.text().catch(() => {
    throw new Error(`${file.name} has changed or cannot be read. Select it again.`);
  });
  try {
    JSON.parse(tokenizer);
  } catch {
    throw new Error(`${file.name} is not a JSON file. Select the model's tokenizer.json.`);
  }
  const start = `{"add_special_tokens":${addSpecialTokens},"text":${JSON.stringify(text)},"tokenizer":`;
  const {tokens} = await query("/tokenize", new Blob([start, tokenizer, "}"]));
  if (!tokens.length) throw new Error("Enter the text of a prompt.");
  return tokens;
}

// abbreviate returns the items of a long list around an ellipsis. Prompts often share their beginning.
const abbreviate = (items, kept) =>
  items.length > 2 * kept + 1 ? [...items.slice(0, kept), "…", ...items.slice(-kept)] : items;

export const abbreviateIds = ids => abbreviate(ids, 3).join(", ");
export const abbreviateText = text => abbreviate([...text.replace(/\s+/g, " ")], 60).join("");
