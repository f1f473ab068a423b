// Shows the outcome of an action, in its dialog or after the dialog has closed.

import {el} from "../lib/dom.js";
import {withTierNames} from "../lib/engines.js";
import {errorOf, statusOf, toneOf} from "../lib/operations.js";
import {dismiss} from "../lib/runs.js";
import {operationBadge, operationResults, warningLines} from "./operation.js";
import {facts} from "./widgets.js";

function stepOutcome({label, outcome, message, warnings, operation}) {
  const prefix = label ? label + ": " : "";
  if (!outcome) return el("p.dim", prefix + "Waiting for the response…");
  const allWarnings = [...new Set([...warnings ?? [], ...operation?.warnings ?? []])];
  // A finished operation's record is newer than the response, and has the same error in more detail.
  const hasEnded = operation?.finished_us > 0, hasFailed = hasEnded && toneOf(statusOf(operation)) === "bad";
  const isSuperseded = hasFailed ? errorOf(operation) !== "" : hasEnded && outcome === "failed";
  const tone = outcome === "failed" || hasFailed ? "bad"
    : outcome === "did_nothing" || allWarnings.length ? "warn" : "good";
  return [
    isSuperseded ? label && el("p", label) : el("p.text-" + tone, prefix + withTierNames(message)),
    operation ? [operationBadge(operation), operationResults({...operation, warnings: allWarnings})]
      : warningLines(allWarnings),
  ];
}

// runOutcome shows the steps of a run. It omits those that did nothing, unless that is true of all.
export function runOutcome(run) {
  const steps = run?.steps ?? [], relevant = steps.filter(step => step.outcome !== "did_nothing");
  return el("div.outcome", {role: "status"}, (relevant.length ? relevant : steps).map(stepOutcome));
}

// backgroundRuns shows the runs whose dialog was closed before they ended. A double click dismisses only one.
export const backgroundRuns = runs => runs.length > 0 && el("aside.background-runs", {"aria-label": "Actions"},
  runs.map(run => el("div.card", {key: run},
    el("div.card-head", el("h2", `${run.title}: ${run.action.name}`),
      el("button", {type: "button", onClick: event => event.detail < 2 && dismiss(run)}, "Dismiss")),
    run.details && facts(...run.details),
    el("div.card-body", runOutcome(run)))));
