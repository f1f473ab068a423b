// Runs the actions that the user has confirmed. A run outlives its dialog, so that its outcome is never lost.
//
// A run has its dialog's title and details, an action with the values of its fields, and a step for each request of the
// action. A step has:
//   label      its name, if the action has several steps
//   outcome    null until the request has ended, and then "done", "did_nothing" or "failed"
//   message    describes the outcome
//   warnings   those of the response
//   operation  the latest state of the operation that the request has started, if any

import {adviceForPrograms} from "../generated/advice.js";
import {ApiError, get, ProxyError, request, sleep} from "./api.js";
import {getOperation} from "./operations.js";
import {invalidate, state, update} from "./store.js";

const timeoutMs = 120_000; // A replica waits up to 100 s for the outcome of a command.
const pollInDialogMs = 500;
const pollInBackgroundMs = 3000;

const isInDialog = run => state.dialog?.run === run;
const isShown = run => isInDialog(run) || state.backgroundRuns.includes(run);
const isPending = ({outcome, operation}) => !outcome || Boolean(operation && !operation.finished_us);

export const openDialog = (title, actions, details) => update({dialog: {title, actions, details}});

// closeDialog keeps the dialog's run on the screen if it has not ended.
export function closeDialog() {
  const run = state.dialog?.run;
  update({dialog: null, ...run?.steps.some(isPending) && {backgroundRuns: [...state.backgroundRuns, run]}});
}

export const dismiss = run => update({backgroundRuns: state.backgroundRuns.filter(other => other !== run)});

// startRun runs one of the dialog's actions. It does nothing if the dialog has already started one.
export async function startRun(action, values) {
  if (state.dialog.run) return;
  const requests = [action.request(values)].flat();
  const {title, details} = state.dialog;
  const run = {title, details, action, values, steps: requests.map(({label}) => ({label, outcome: null}))};
  update({dialog: {...state.dialog, run}});
  await Promise.all(run.steps.map((step, i) => runStep(run, step, requests[i])));
  invalidate();
}

async function runStep(run, step, {path, method = "POST", body}) {
  const report = changes => {
    Object.assign(step, changes);
    update();
  };
  let response;
  try {
    response = await request(path, {method, body, timeoutMs});
    report(describeResponse(run.action, response.body));
  } catch (error) {
    response = error;
    const nothingDone = run.action.nothingDone?.[error.body?.code];
    report(nothingDone ? {outcome: "did_nothing", message: nothingDone}
      : {outcome: "failed", message: describeFailure(error), warnings: error.body?.warnings});
  }
  try {
    await followOperation(run, response, operation => report({operation}));
  } catch {
    // The response stands, but the last state of an unfinished operation would look current.
    if (step.operation) report({operation: null, message: step.message + " See Operations for the result."});
  }
}

const describeResponse = (action, body) => ({
  outcome: action.hasFailed?.(body) ? "failed" : action.didNothing?.(body) ? "did_nothing" : "done",
  message: action.result(body), warnings: body.warnings,
});

const mayHaveRun = "The action may still have run: check Operations before you retry.";

// The API's advice for these error codes is about event IDs, which a user of the UI cannot set.
const adviceForUsers = {
  unknown_outcome: mayHaveRun, timeout: mayHaveRun, interrupted: "Check its effect before you retry.",
  unsent: "Try again.",
};

function describeFailure(error) {
  const isRefusal = error instanceof ProxyError || error instanceof ApiError && error.isFromReplica;
  if (!isRefusal) return `${error.message}. ${mayHaveRun}`;
  const code = error.body?.code, ending = ": " + adviceForPrograms[code];
  return adviceForUsers[code] && error.message.endsWith(ending)
    ? `${error.message.slice(0, -ending.length)}. ${adviceForUsers[code]}` : error.message;
}

// followOperation waits until the replica has applied a write. If the write started an operation, it passes each of
// its states to onUpdate, until the operation finishes or the user dismisses the run.
async function followOperation(run, {body, index}, onUpdate) {
  if (!index) return;
  const id = body?.event_id ?? body?.move_id;
  if (!id || body.error_codes) return get("/events", {limit: 1, min_index: index});
  for (;;) {
    const operation = await getOperation(id, {min_index: index});
    onUpdate(operation);
    if (!operation || operation.finished_us || !isShown(run)) return;
    await sleep(isInDialog(run) ? pollInDialogMs : pollInBackgroundMs);
  }
}
