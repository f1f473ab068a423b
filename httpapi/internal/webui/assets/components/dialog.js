// The action dialog, which describes an action before the user confirms it. An action has these properties:
//   name              its entry in the menu
//   confirm           the label of the confirm button
//   danger            true if the action destroys something
//   unavailable       true if it cannot run; describe then says why
//   fields            its inputs: {name, label} with options ([value, text] pairs), or with attributes of an input
//   describe(values)  returns the description of its effect
//   request(values)   returns the request to send, {path, method, body}, or a list of requests, each with a label
//   result(body)      returns the message for a successful response
//   didNothing(body)  optional; reports whether a successful response means that nothing has changed
//   nothingDone       optional; the messages for the error codes that mean the same
//   hasFailed(body)   optional; reports whether a successful response describes a failure

import {useLayoutEffect, useRef, useState} from "preact/hooks";
import {el} from "../lib/dom.js";
import {closeDialog, openDialog, startRun} from "../lib/runs.js";
import {runOutcome} from "./outcome.js";
import {facts} from "./widgets.js";

// actionsButton is the button at the end of a table row. getActions is called when it is clicked. details are
// [name, value] pairs that identify the subject.
export const actionsButton = (subject, getActions, details) => el("button.more", {
  type: "button", "aria-label": `Actions for ${subject}`, onClick: () => openDialog(subject, getActions(), details),
}, "…");

// actionBar shows the state of a detail page's subject, and a button for each of its actions.
export const actionBar = (subject, actions, badges, extra) => el("div.action-bar", el("span.badges", badges), extra,
  actions.map(action =>
    el("button", {key: action.name, type: "button", onClick: () => openDialog(subject, [action])}, action.name)));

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

// ignoreRepeatedClick discards the second click of a double click, which may have been aimed at the page below.
function ignoreRepeatedClick(event) {
  if (event.detail < 2 || !event.target.closest("button, [type=checkbox], .check")) return;
  event.preventDefault();
  event.stopPropagation();
}

// Repeated input must neither confirm an action nor dismiss its outcome. The focus therefore starts on the heading,
// and stays on the confirm button afterwards. The outcome appears below the buttons, so that they do not move.
export function Dialog({title, details, actions, run}) {
  const dialog = useRef(), heading = useRef(), confirmButton = useRef();
  const [action, setAction] = useState(run?.action ?? actions[0]);
  const [values, setValues] = useState(run?.values ?? initialValues(action));
  useLayoutEffect(() => {
    dialog.current.showModal();
    heading.current.focus();
  }, []);

  const choose = i => {
    setAction(actions[i]);
    setValues(initialValues(actions[i]));
  };
  const onSubmit = event => {
    event.preventDefault();
    confirmButton.current.focus();
    if (!action.unavailable) startRun(action, values);
  };

  const menu = {name: "action", label: "Action", options: actions.map((a, i) => [i, a.name])};
  return el("dialog", {ref: dialog, "aria-labelledby": "dialog-title", onClose: closeDialog},
    el("form", {onSubmit, onClickCapture: ignoreRepeatedClick},
      el("h2", {ref: heading, id: "dialog-title", tabindex: -1}, title),
      details && facts(...details),
      el("fieldset", {disabled: Boolean(run)},
        actions.length > 1 && input(menu, actions.indexOf(action), choose),
        (action.fields ?? []).map(field =>
          input(field, values[field.name], value => setValues(old => ({...old, [field.name]: value}))))),
      el("p.description", action.describe(values)),
      el("div.buttons",
        el("button", {type: "button", onClick: () => dialog.current.close()}, run ? "Close" : "Cancel"),
        el("button", {ref: confirmButton, type: "submit", class: action.danger ? "danger" : "primary",
          "aria-disabled": Boolean(run || action.unavailable)}, action.confirm)),
      runOutcome(run)));
}
