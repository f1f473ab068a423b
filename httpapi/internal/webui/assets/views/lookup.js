// Finds a prompt in the fleet's caches, and explains misses.

import {useState} from "preact/hooks";
import {enginePromptActions} from "../actions/engine.js";
import {serverPromptActions} from "../actions/server-prompt.js";
import {actionsButton} from "../components/dialog.js";
import {Table} from "../components/table.js";
import {badge, banner, card, emptyState, link, meter, note} from "../components/widgets.js";
import {get, query} from "../lib/api.js";
import {el, joined} from "../lib/dom.js";
import {tierName, withTierNames} from "../lib/engines.js";
import {clock, number, plural, tagList} from "../lib/format.js";
import {abbreviateIds, abbreviateText, parseTokenIds, tokenize} from "../lib/prompt.js";
import {setParams} from "../lib/route.js";
import {compareText} from "../lib/rows.js";
import {parseScope, scopeFacts} from "../lib/scope.js";

const sortedIds = instances => instances.map(instance => instance.instance_id).sort(compareText);

async function diagnoseOnServers(ids) {
  const [{reasons, holders}, {instances}] =
    await Promise.all([query("/directory/diagnose", {token_ids: ids}), get("/instances")]);
  const targets = sortedIds(instances.filter(server => !server.draining));
  return {reasons, holders: holders.map(h => ({
    name: h.instance_id || "shared " + h.backend, view: h.instance_id && "servers", tokens: h.tokens,
    detail: joined([`model ${h.model_name}`, plural(h.world_size, "rank"), h.cache_salt && `tenant ${h.cache_salt}`,
      tagList(h.tags)], ", ").join(""),
    scope: [["Model", h.model_name], ...scopeFacts(h)],
    actions: () => serverPromptActions(ids, h, targets),
  }))};
}

async function diagnoseOnEngines(ids, scope) {
  const [{reasons, profiles}, {instances}] =
    await Promise.all([query("/diagnose", {tokens: ids, ...scope}), get("/instances")]);
  return {reasons, holders: profiles.flatMap(profile => profile.instances).map(h => ({
    name: h.instance_id, view: "engines", tokens: h.tokens, detail: tierName(h.location),
    warning: h.compressed ? "compressed" : h.suspect ? "unresponsive" : h.lossy && "events lost",
    scope: scopeFacts(scope),
    actions: () => enginePromptActions(ids, h, instances, scope),
  }))};
}

const diagnose = plane === "engines" ? diagnoseOnEngines : diagnoseOnServers;

// find looks up a prompt, which has its ids, its scope, and the text that they came from, if any.
const find = async prompt => ({...await diagnose(prompt.ids, prompt.scope), prompt, time: Date.now()});

const promptFacts = ({ids, text}) => [["Text", text && abbreviateText(text)], ["Token IDs", abbreviateIds(ids)]];

// withKeys gives each holder a key that stays the same when others come and go.
function withKeys(holders) {
  const counts = new Map();
  return holders.map(holder => {
    counts.set(holder.name, (counts.get(holder.name) ?? 0) + 1);
    return {...holder, key: `${holder.name} ${counts.get(holder.name)}`};
  });
}

const results = ({prompt, prompt: {ids: {length}}, holders, reasons, time}) => [
  el(Table, {
    label: "Locations", noun: "location", defaultSort: "-tokens", rows: withKeys(holders), keyOf: h => h.key,
    textOf: h => `${h.name} ${h.detail}`,
    columns: [
      {id: "name", label: "Location", wide: true, value: h => h.name,
        cell: h => [h.view ? link(h.name, h.view, h.name) : h.name, h.warning && [" ", badge("bad", h.warning)],
          note(h.detail)]},
      {id: "tokens", label: "Cached tokens", descending: true, value: h => h.tokens,
        cell: h => meter(h.tokens / length, `${number(h.tokens)} of ${number(length)}`)},
    ],
    actions: h => actionsButton(`Prompt of ${plural(length, "token")} on ${h.name}`, h.actions,
      [...promptFacts(prompt), ...h.scope]),
    empty: emptyState("Cache miss", "No prefix of this prompt is cached."),
  }),
  reasons.length > 0 && card("Diagnosis", el("span.dim", clock(time)), el("ul.problems", reasons.map(reason =>
    el("li.notice", el("p.problem-detail", withTierNames(reason.detail)),
      el("p.problem-advice", withTierNames(reason.advice ?? "")))))),
];

// The form and its result outlive the view, so that the back button returns to them. A prompt is not put in the URL,
// because it may be confidential. An edit replaces the whole object, so a result always belongs to the form beside it.
let saved = {form: {text: "", asText: false, file: null, hasSpecialTokens: false, tenant: "", tags: "", adapter: ""}};

async function parseForm(form) {
  const scope = parseScope(form);
  if (!form.asText) return {ids: parseTokenIds(form.text), scope};
  return {ids: await tokenize(form.text, form.file, !form.hasSpecialTokens), scope, text: form.text};
}

function Lookup() {
  const [, redraw] = useState();
  const set = changes => redraw(saved = {form: {...saved.form, ...changes}});
  const {form: {text, asText, file, hasSpecialTokens}, busy, error, result} = saved;

  const onSubmit = async event => {
    event.preventDefault();
    if (saved.busy) return;
    const {form} = saved;
    redraw(saved = {form, result: saved.result, busy: true});
    setParams({q: "", page: ""}, {replace: true});
    const outcome = await parseForm(form).then(find).then(result => ({result}), ({message}) => ({error: message}));
    if (saved.form === form) redraw(saved = {form, ...outcome});
  };
  const scopeField = (label, name, tag, properties) => el("label.field", label, el(tag, {
    ...properties, name, spellcheck: false, value: saved.form[name],
    onInput: event => set({[name]: event.target.value}),
  }));
  const format = (label, value) => el("label.check",
    el("input", {type: "radio", name: "format", checked: asText === value, onChange: () => set({asText: value})}),
    label);

  return [
    el("form.card.lookup", {onSubmit},
      el("label.field", "Prompt", el("textarea", {rows: 3, spellcheck: false, value: text,
        placeholder: asText ? "<|begin_of_text|>…" : "0..1023", onInput: event => set({text: event.target.value})})),
      el("div.inline", format("Token IDs", false), format("Text", true)),
      asText ? [
        el("label.field", "The model's tokenizer.json" + (file ? ` (using ${file.name})` : ""), el("input",
          {type: "file", accept: ".json,application/json", onChange: event => set({file: event.target.files[0]})})),
        el("label.check", el("input", {type: "checkbox", checked: hasSpecialTokens,
          onChange: event => set({hasSpecialTokens: event.target.checked})}),
        "The text already contains special tokens (from a chat template)"),
        note("The text must match the engine's prompt exactly, including the chat template."),
      ] : note("Enter a list (", el("code", "1, 2, 3"), "), a range (", el("code", "0..1023"),
        "), or the response of an engine's ", el("code", "/tokenize"), "."),
      plane === "engines" && el("div.scope", // The diagnosis of MP servers lists all scopes.
        scopeField("Tenant (cache_salt)", "tenant", "input", {type: "text", placeholder: "none"}),
        scopeField("LoRA adapter", "adapter", "input", {type: "text", placeholder: "name=path"}),
        scopeField("Tags, one per line", "tags", "textarea", {rows: 1, placeholder: "name=value"})),
      el("div.inline", el("button.primary", "Look up"), el("span.dim", {role: "status"},
        busy ? "Looking up…" : result && `Found in ${plural(result.holders.length, "location")}.`))),
    error && banner("bad", "Lookup failed.", error),
    result && results(result),
  ];
}

// repeatLookup refreshes the result, unless the user replaces it in the meantime.
async function repeatLookup() {
  const {result} = saved;
  if (!result) return;
  const newer = await find(result.prompt);
  if (saved.result === result) saved = {...saved, result: newer};
}

export const lookup = {
  title: "Prompt lookup", icon: "lookup", load: repeatLookup, render: Lookup, hasInput: () => saved.form.text !== "",
};
