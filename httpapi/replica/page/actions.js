// The action dialog, and the display of operations. The dialog describes each action before the user confirms it.

// openActions opens the dialog with a list of actions. An action has these properties:
//   name              its entry in the menu
//   confirm           the label of the confirm button
//   danger            true if the action destroys something
//   fields            its inputs: {name, label, options} or {name, label, checkbox: true}; an option is [value, text]
//   describe(values)  returns the description of its effect
//   request(values)   returns the request to send: {path, method, body}
//   result(body)      returns the message for a successful response
function openActions(title, actions) {
  const dialog = $("act"), confirm = $("act-yes"), cancel = $("act-no");
  let action = actions[0], busy = false;
  const values = () => Object.fromEntries((action.fields || []).map(f => {
    const input = $("act-" + f.name);
    return [f.name, f.checkbox ? input.checked : input.value];
  }));
  const describe = () => { $("act-description").textContent = action.describe(values()); };
  const field = f => f.checkbox
    ? el("p.field", el("label", el("input", {type: "checkbox", id: "act-" + f.name, change: describe}), " " + f.label))
    : el("p.field", el("label", f.label, {for: "act-" + f.name}),
      el("select", {id: "act-" + f.name, change: describe}, f.options.map(([value, text = value]) => el("option", text, {value}))));
  const showAction = () => {
    $("act-fields").replaceChildren(...actions.length > 1 ? [menu] : [], ...(action.fields || []).map(field));
    $("act-outcome").replaceChildren();
    confirm.textContent = action.confirm;
    confirm.className = action.danger ? "danger" : "";
    confirm.hidden = false;
    cancel.textContent = "Cancel";
    describe();
  };
  const menu = el("p.field", el("label", "Action", {for: "act-choice"}),
    el("select", {id: "act-choice", change: e => { action = actions[e.target.value]; showAction(); }}, actions.map((a, i) => el("option", a.name, {value: i}))));
  $("act-title").textContent = title;
  showAction();
  cancel.onclick = () => dialog.close();
  confirm.onclick = async e => {
    e.preventDefault();
    if (busy) return;
    busy = true;
    confirm.disabled = true;
    const {path, method = "POST", body} = action.request(values());
    const outcome = el("div", el("p.dim", "Waiting for the response…"));
    $("act-outcome").replaceChildren(outcome);
    let message, response;
    try {
      response = await request(path, {method, body, timeoutMs: 60000});
      message = el("p.good", action.result(response.body));
    } catch (err) {
      response = err;
      message = el("p.bad", err instanceof ApiError ? err.message : "No response. The operation may still have run: check Recent operations before you retry.");
    }
    outcome.replaceChildren(message);
    busy = false;
    confirm.disabled = false;
    confirm.hidden = true;
    cancel.textContent = "Close";
    cancel.focus();
    await watchOperation(response, operation => {
      outcome.replaceChildren(message, ...isCopyJob(operation) ? [el("div", statusMark(operation)), ...jobProgress(operation)] : workerResults(operation));
      return dialog.open && outcome.isConnected;
    });
    await pendingRefresh; // a refresh in flight may have read the state before the operation finished
    refresh();
  };
  dialog.showModal();
}

// watchOperation waits until the replica has applied a write. If the write started an operation, it polls the
// operation and passes each state to onUpdate, until the operation finishes or onUpdate returns false.
async function watchOperation({body, index}, onUpdate) {
  if (!index) return;
  const minIndex = "min_index=" + index;
  try {
    const id = body?.event_id || body?.move_id;
    if (!id || body.error_codes) await request("/events?limit=1&" + minIndex);
    else for (;;) {
      const operation = (await request(`/events/${encodeURIComponent(id)}?${minIndex}`)).body;
      if (!onUpdate(operation) || operation.finished_us) return;
      await sleep(500);
    }
  } catch { /* the result will appear under Recent operations */ }
}

// The field num_tokens counts these units for operations on MP servers, and tokens for operations on engines.
const units = {prefetch: "chunk", delete: "key", evict: "key", drain: "byte", warm: "byte"};
const unit = operation => units[operation.kind] || (operation.source.location === "l1" ? "key" : "token");
const amount = (n, operation) => unit(operation) === "byte" ? bytes(n) : plural(n, unit(operation));

const isCopyJob = operation => operation.kind === "drain" || operation.kind === "warm";
const okStatuses = ["done", "pending", "running"];

// reportOf returns the final report of a move, drain or warm-up, which detail holds as JSON. Other operations have none.
function reportOf(operation) {
  try { return operation.detail.startsWith("{") ? JSON.parse(operation.detail) : null; } catch { return null; }
}

// errorOf returns the error message of an operation, or "".
function errorOf(operation) {
  const report = reportOf(operation);
  return operation.error || (report ? report.error || "" : operation.detail);
}

// statusOf returns the status of an operation. A drain or warm-up is either done or failed, as in the CLI's exit code.
// Releases up to 0.3.0 recorded both outcomes as "partial" if only a part was copied.
function statusOf(operation) {
  if (isCopyJob(operation) && operation.status === "partial") return errorOf(operation) ? "failed" : "done";
  return operation.status;
}

function statusMark(operation) {
  const status = statusOf(operation);
  return mark(status === "done" ? "good" : okStatuses.includes(status) ? "busy" : "bad", status.replace("_", " "));
}

const unsavedReasons = {
  tokens_forgotten: "the prefix store lacks the token IDs",
  parent_unknown: "an earlier chunk of the prompt is unknown",
  no_tokens: "the server does not report token IDs",
  no_other_server: "no other MP server can take this model's chunks",
  no_room: "the other servers are full of more valuable chunks",
  not_loaded: "the target did not load the chunks (it needs P2P or a shared L2)",
  no_source_engine: "the drained server needs an engine of this model to read its L2",
  not_staged: "the drained server did not load the chunks from its L2",
  prefetch_unsupported: "LMCache cannot prefetch this model",
  unconfirmed: "the copy on another server may be temporary",
  not_indexed: "the chunks are missing from the index because events were lost",
  evicted: "the server deleted the chunks before they were copied",
};

// jobProgress shows how much a drain or warm-up has copied, and why it has skipped the rest.
function jobProgress(job) {
  if (job.copied_bytes === undefined) return [];
  const figures = [`${bytes(job.copied_bytes)} copied`];
  if (job.left_bytes > 0) figures.push(`${bytes(job.left_bytes)} ${job.finished_us ? "not copied" : "remaining"}`);
  if (typeof job.saved_fraction === "number") figures.push(`${percent(job.saved_fraction)} saved`);
  return [
    el("div", figures.join(", ")),
    ...job.index_incomplete ? [el("div.dim", "The server's index may be incomplete (events were lost).")] : [],
    ...job.outside_window_bytes ? [el("div.dim", `${bytes(job.outside_window_bytes)} not copied: last used before the window`)] : [],
    ...job.error ? [el("div.dim", job.error)] : [],
    ...(job.unsaved || []).map(u => el("div.dim", `${bytes(u.bytes)} not copied: ${unsavedReasons[u.reason] || u.reason.replaceAll("_", " ")}`)),
  ];
}

// workerResults shows an operation's result on each worker. Workers of one instance with equal results share a line.
function workerResults(operation) {
  const groups = new Map();
  for (const w of operation.workers) {
    const result = w.status.replace("_", " ") + (w.num_tokens ? ", " + amount(w.num_tokens, operation) : "") + (w.error ? ": " + w.error : "");
    const key = w.instance_id + "\n" + result;
    if (!groups.has(key)) groups.set(key, {instance: w.instance_id, result, ok: okStatuses.includes(w.status), ids: []});
    groups.get(key).ids.push(String(w.worker_id));
  }
  const label = g => unit(operation) !== "token" ? g.instance : `${g.instance}, worker${g.ids.length > 1 ? "s" : ""} ${list(g.ids)}`;
  const lines = [...groups.values()].map(g => el("div", el("span.dim", label(g) + ": "), g.ok ? g.result : mark("bad", g.result)));
  const skipped = operation.kind === "move" && reportOf(operation)?.skipped;
  if (skipped) lines.push(el("div.dim", `${plural(skipped, "key")} kept on the source: in use, or not confirmed on the destination`));
  return lines;
}

const actionsButton = (subject, onClick) => el("button.quiet", "…", {type: "button", "aria-label": `Actions for ${subject}`, title: `Actions for ${subject}`, click: onClick});
