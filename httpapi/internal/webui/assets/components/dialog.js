// The action dialog, which describes an action before the user confirms it. An action has these properties:
//   name              its entry in the menu
//   confirm           the label of the confirm button
//   danger            true if the action destroys something
//   fields            its inputs: {name, label} with options ([value, text] pairs), or with attributes of an input
//   describe(values)  returns the description of its effect
//   request(values)   returns the request to send: {path, method, body}
//   result(body)      returns the message for a successful response
//   didNothing(body)  optional; reports whether a successful response means that nothing has changed
//   after()           optional; is called when the action has ended, with any outcome

import {useLayoutEffect, useRef, useState} from "preact/hooks";
import {ApiError, get, request, sleep} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {getOperation} from "../lib/operations.js";
import {refresh, update} from "../lib/store.js";
import {operationBadge, operationResults} from "./operation.js";

const openActions = (title, actions) => update({dialog: {title, actions}});

// actionsButton is the button at the end of a table row. getActions is called when it is clicked.
export const actionsButton = (subject, getActions) => el("button.more",
  {type: "button", "aria-label": `Actions for ${subject}`, onClick: () => openActions(subject, getActions())}, "…");

// actionBar shows the state of a detail page's subject, and a button for each of its actions.
export const actionBar = (subject, actions, badges, extra) => el("div.action-bar", el("span.badges", badges), extra,
  actions.map(action =>
    el("button", {key: action.name, type: "button", onClick: () => openActions(subject, [action])}, action.name)));

// watchOperation waits until the replica has applied a write. If the write started an operation, it polls the
// operation and passes each state to onUpdate, until the operation finishes or onUpdate returns false.
async function watchOperation({body, index}, onUpdate) {
  if (!index) return;
  const id = body?.event_id ?? body?.move_id;
  try {
    if (!id || body.error_codes) return await get("/events", {limit: 1, min_index: index});
    for (;; await sleep(500)) {
      const operation = await getOperation(id, {min_index: index});
      if (!operation || !onUpdate(operation) || operation.finished_us) return;
    }
  } catch { /* The result appears under Operations. */ }
}

const initialValues = action => Object.fromEntries((action.fields ?? []).map(field =>
  [field.name, field.type === "checkbox" ? false : field.value ?? field.options?.[0][0] ?? ""]));

function input({name, label, options, ...attributes}, value, setValue) {
  if (attributes.type === "checkbox") {
    const onChange = event => setValue(event.target.checked);
    return el("label.check", {key: name}, el("input", {name, type: "checkbox", checked: value, onChange}), label);
  }
  const onInput = event => setValue(event.target.value);
  return el("label.field", {key: name}, label, options
    ? el("select", {name, value, onInput}, options.map(([key, text = key]) => el("option", {value: key}, text)))
    : el("input", {...attributes, name, value, onInput}));
}

export function Dialog({title, actions}) {
  const dialog = useRef(), closeButton = useRef();
  const [choice, setChoice] = useState(0);
  const [values, setValues] = useState(initialValues(actions[0]));
  const [outcome, setOutcome] = useState(null); // {tone, message, operation} once the action is confirmed
  const action = actions[choice];
  useLayoutEffect(() => dialog.current.showModal(), []);

  const choose = i => {
    setChoice(Number(i));
    setValues(initialValues(actions[i]));
  };
  const onSubmit = async event => {
    event.preventDefault();
    if (outcome) return;
    closeButton.current.focus();
    setOutcome({tone: "dim", message: "Waiting for the response…"});
    const {path, method = "POST", body} = action.request(values);
    let response, result;
    try {
      response = await request(path, {method, body, timeoutMs: 60000});
      const tone = action.didNothing?.(response.body) ? "text-warn" : "text-good";
      result = {tone, message: action.result(response.body)};
    } catch (error) {
      response = error;
      result = {tone: "text-bad", message: error instanceof ApiError ? error.message
        : "No response. The operation may still have run: check Operations before you retry."};
    }
    setOutcome(result);
    await watchOperation(response, operation => {
      setOutcome({...result, operation});
      return dialog.current?.open;
    });
    action.after?.();
    refresh();
  };

  const menu = {name: "action", label: "Action", options: actions.map((a, i) => [i, a.name])};
  return el("dialog", {ref: dialog, "aria-labelledby": "dialog-title", onClose: () => update({dialog: null})},
    el("form", {onSubmit},
      el("h2", {id: "dialog-title"}, title),
      el("fieldset", {disabled: Boolean(outcome)},
        actions.length > 1 && input(menu, choice, choose),
        (action.fields ?? []).map(field =>
          input(field, values[field.name], value => setValues(old => ({...old, [field.name]: value}))))),
      el("p.description", action.describe(values)),
      el("div.outcome", {role: "status"},
        outcome && el("p." + outcome.tone, outcome.message),
        outcome?.operation && [operationBadge(outcome.operation), operationResults(outcome.operation)]),
      el("div.buttons",
        el("button", {ref: closeButton, type: "button", onClick: () => dialog.current.close()},
          outcome ? "Close" : "Cancel"),
        !outcome && el("button", {type: "submit", class: action.danger ? "danger" : "primary"}, action.confirm))));
}
