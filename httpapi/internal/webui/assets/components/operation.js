// Shows the state and the results of an operation.

import {skipReasons} from "../generated/skip-reasons.js";
import {el, joined} from "../lib/dom.js";
import {tierName, withTierNames} from "../lib/engines.js";
import {bytes, duration, isKnown, list, number, percent, plural, words} from "../lib/format.js";
import {amount, errorOf, hasDoneNothing, isCopyJob, reportOf, statusOf, toneOf, unitOf} from "../lib/operations.js";
import {now} from "../lib/store.js";
import {badge, dim, link, meter, note, tenantName} from "./widgets.js";

export const operationBadge = operation => badge(toneOf(statusOf(operation)), words(statusOf(operation)));

// instanceLink links to an instance of an operation, if this plane has a page for it.
function instanceLink(operation, id) {
  const isOnEngine = unitOf(operation) === "token";
  if (!id || isOnEngine !== (plane === "engines")) return id;
  return link(id, isOnEngine ? "engines" : "servers", id);
}

const instancesOf = operation => [...new Set(operation.workers.map(worker => worker.instance_id))];

// operationTarget shows where an operation ran.
export function operationTarget(operation) {
  if (operation.purge) {
    const {cache_salt: salt, model_name: model} = operation.purge;
    return joined([isKnown(salt) && ["tenant ", tenantName(salt)], model && `model ${model}`], ", ");
  }
  if (operation.kind === "evict") {
    const ids = instancesOf(operation);
    if (!ids.length) return "L2"; // A round that has not begun has no servers yet.
    return ids.length === 1 ? instanceLink(operation, ids[0]) : plural(ids.length, "server");
  }
  const place = p => joined([instanceLink(operation, p.instance_id), p.location && dim(tierName(p.location))], " ");
  return [place(operation.source), operation.destination && [" → ", place(operation.destination)]];
}

// jobSummary shows how much a drain or warm-up has copied.
export function jobSummary(job) {
  if (!isKnown(job.copied_bytes)) return job.num_tokens > 0 && el("div", `${bytes(job.num_tokens)} copied`);
  const text = joined([
    `${bytes(job.copied_bytes)} copied`,
    job.pending_bytes > 0 && `${bytes(job.pending_bytes)} pending confirmation`,
    job.left_bytes > 0 && `${bytes(job.left_bytes)} ${job.finished_us ? "left over" : "remaining"}`,
    job.finished_us > 0 && isKnown(job.saved_fraction) && `${percent(job.saved_fraction)} saved`,
  ], ", ");
  return el("div", job.finished_us ? text : meter(job.copied_bytes / (job.copied_bytes + job.left_bytes) || 0, text));
}

// jobResults shows the progress of a drain or warm-up, why it has skipped chunks, and whether its server can stop.
const jobResults = job => [
  jobSummary(job),
  errorOf(job) && note(errorOf(job)),
  job.index_incomplete && note("The server's index may be incomplete (events were lost)."),
  job.outside_window_bytes > 0 && note(`${bytes(job.outside_window_bytes)} not copied: last used before the window`),
  (job.unsaved ?? []).map(u => note(`${bytes(u.bytes)} not copied: ${skipReasons[u.reason] ?? words(u.reason)}`)),
  job.lost_copy_bytes > 0 && note(`The other servers have since lost their copies of ${bytes(job.lost_copy_bytes)}.`),
  job.new_unique_bytes > 0 && el("div.text-bad", `${bytes(job.new_unique_bytes)} has become unique since the drain.`),
  job.p2p_peers_left?.length > 0 && note(`Still a P2P peer of ${plural(job.p2p_peers_left.length, "server")}.`),
  job.can_stop && el("div.text-good", `The server can be ${job.restart ? "restarted" : "stopped"}.`),
];

const purgePhases = {
  survey: "checking the index", delete: "deleting", erase: "erasing token IDs", verify: "inspecting the stores",
};

// purgeResults shows what a purge has deleted, and what holds it up.
const purgeResults = ({purge, finished_us: finished}) => [
  el("div", joined([
    !finished && (purgePhases[purge.phase] ?? purge.phase),
    `${plural(purge.deleted_keys, "key")} (${bytes(purge.deleted_bytes)}) deleted`,
    purge.left_keys > 0 && `${plural(purge.left_keys, "key")} left`,
    purge.released_pins > 0 && `${plural(purge.released_pins, "pin")} released`,
  ], ", ")),
  purge.verified && purge.scope && note(`Verification covers ${purge.scope}.`),
  purge.unverified?.length > 0 && note(`Not inspected: ${purge.unverified.join(", ")}`),
  purge.error && el("div.text-bad", purge.error),
  [...purge.obstacles ?? [], ...purge.warnings ?? []].map(finding => note(`${finding.detail}: ${finding.advice}`)),
];

// errorText returns the error of an operation. If all failed workers report the same, it appears only once.
function errorText(operation) {
  const errors = [...new Set(operation.workers.map(worker => worker.error).filter(Boolean))];
  const text = errorOf(operation);
  return errors.length === 1 ? text.replaceAll(` ${errors[0]}; worker `, ", worker ") : text;
}

// workerResults shows an operation's result on each worker. Workers of one instance with equal results share a line.
// It does not repeat the errors that shownError includes.
function workerResults(operation, shownError) {
  const groups = new Map();
  for (const w of operation.workers) {
    const status = hasDoneNothing(operation) ? "did_nothing" : w.status;
    const result = words(status) + (w.num_tokens ? ", " + amount(w.num_tokens, operation) : "")
      + (w.error && !shownError.includes(w.error) ? ": " + withTierNames(w.error) : "");
    const key = w.instance_id + "\n" + result;
    if (!groups.has(key)) groups.set(key, {instance: w.instance_id, result, tone: toneOf(status), ids: []});
    groups.get(key).ids.push(w.worker_id);
  }
  const label = ({instance, ids}) => unitOf(operation) === "token"
    ? `${instance}, worker${ids.length > 1 ? "s" : ""} ${list(ids)}` : instance;
  return [...groups.values()].map(group =>
    el("div", dim(label(group) + ": "), el("span", {class: group.tone === "bad" && "text-bad"}, group.result)));
}

export const warningLines = warnings =>
  warnings.map(warning => el("div.text-warn", `Warning: ${withTierNames(warning)}`));

const allWarnings = ({warnings}) => warningLines(warnings);
const warningCount = ({warnings, event_id: id}) => note(link(plural(warnings.length, "warning"), "operations", id));

// operationResults shows everything that is known about the outcome of an operation.
export function operationResults(operation, showWarnings = allWarnings) {
  if (operation.purge) return purgeResults(operation);
  if (isCopyJob(operation)) return jobResults(operation);
  const skipped = operation.kind === "move" && reportOf(operation)?.skipped;
  const error = statusOf(operation) !== "done" || operation.kind === "evict" ? errorText(operation) : "";
  return [
    operation.workers.length ? workerResults(operation, error)
      : operation.num_tokens > 0 && el("div", amount(operation.num_tokens, operation)),
    error && el("div", withTierNames(error)),
    operation.confirmed === "unconfirmed" && el("div.text-bad", "not confirmed by the destination"),
    operation.warnings?.length > 0 && showWarnings(operation),
    skipped > 0 && note(`${plural(skipped, "key")} kept on the source: in use, or not confirmed on the destination`),
  ];
}

// evictionSummary stands in for the eviction rounds in a list of operations. params are those of its link.
export const evictionSummary = ({rounds, failed_rounds: failed, keys, first_us: first}, params) => [
  `Evicted ${plural(keys, "key")} from MP servers in the last ${duration(now() - first / 1e6)}, in `,
  link(plural(rounds, "round"), "operations", null, {...params, kind: "evict"}),
  failed > 0 && [", ", el("span.text-bad", `of which ${number(failed)} failed`)],
  ".",
];

const maxListedInstances = 3;

// operationSummary is like operationResults, but links to the warnings, and to the results on many servers.
export function operationSummary(operation) {
  if (operation.purge || instancesOf(operation).length <= maxListedInstances) {
    return operationResults(operation, warningCount);
  }
  const failures = operation.workers.filter(worker => toneOf(worker.status) === "bad").length;
  return joined([amount(operation.num_tokens, operation),
    failures > 0 && el("span.text-bad", plural(failures, "failure")),
    link("Results by server", "operations", operation.event_id)]);
}
