// Interprets the operations of GET /events.

import {getOptional} from "./api.js";
import {bytes, duration, plural} from "./format.js";

export const isCopyJob = operation => operation.kind === "drain" || operation.kind === "warm";

// The field num_tokens counts these units for operations on MP servers, and tokens for operations on engines.
const units = {prefetch: "chunk", delete: "key", evict: "key", purge: "key", drain: "byte", warm: "byte"};
export const unitOf = operation => units[operation.kind] ?? (operation.source.location === "l1" ? "key" : "token");
export const amount = (n, operation) => unitOf(operation) === "byte" ? bytes(n) : plural(n, unitOf(operation));

// kindOf returns the kind of an operation with its options, such as "move (copy)".
export function kindOf({kind, ttl_seconds: ttl, copy, all, prompt_tokens: promptTokens}) {
  const option = ttl ? `TTL ${duration(ttl)}` : copy ? "copy" : promptTokens ? "prompt" : all && "all";
  return option ? `${kind} (${option})` : kind;
}

// reportOf returns the final report of a job, which its detail holds as JSON. Other operations have none.
export function reportOf(operation) {
  try {
    return operation.detail.startsWith("{") ? JSON.parse(operation.detail) : null;
  } catch {
    return null;
  }
}

// errorOf returns the error message of an operation, or "".
export function errorOf(operation) {
  const report = reportOf(operation);
  return operation.error || (report ? report.error ?? "" : operation.detail);
}

const isCommand = operation => unitOf(operation) === "token" || operation.kind === "delete";
const isIdle = part => part.status === "done" && part.num_tokens === 0;

// statusOf returns the status of an operation. A drain or warm-up is either done or failed, as in the CLI's exit code.
// The records that releases up to 0.3.0 have stored say "partial" for both if only a part was copied.
// A successful purge is either verified or unverified. A successful command may have done nothing.
export function statusOf(operation) {
  if (isCopyJob(operation) && operation.status === "partial") return errorOf(operation) ? "failed" : "done";
  const purge = operation.kind === "purge" && operation.status === "done" && (operation.purge ?? reportOf(operation));
  if (purge) return purge.verified ? "verified" : "unverified";
  return isCommand(operation) && isIdle(operation) ? "did_nothing" : operation.status;
}

// hasDoneNothing reports whether all workers have executed a command without any effect. If the index lists chunks for
// it, its status is failed.
export const hasDoneNothing = operation => isCommand(operation) && operation.workers.every(isIdle);

const tones = {
  done: "good", verified: "good", unverified: "warn", did_nothing: "warn", pending: "busy", running: "busy",
};
export const toneOf = status => tones[status] ?? "bad";

export const getOperation = (id, params) => getOptional("/events/" + encodeURIComponent(id), params);

// maxJobRequests limits the requests for progress in one refresh. Every job's own page shows its progress.
const maxJobRequests = 20;

// getProgress returns the first few of the given jobs with their progress, by ID. The list of operations lacks it.
export async function getProgress(ids) {
  const jobs = await Promise.all(ids.slice(0, maxJobRequests).map(id => getOperation(id)));
  return new Map(jobs.filter(Boolean).map(job => [job.event_id, job]));
}

// withProgress adds the progress to the jobs in a list of operations.
export async function withProgress(operations) {
  const lacksProgress = op => op.kind === "purge" || isCopyJob(op) && !op.finished_us;
  const mayChange = op => op.kind === "drain" && op.finished_us; // Its result changes if peers lose the copies.
  const wanted = [...operations.filter(lacksProgress), ...operations.filter(mayChange)];
  const jobs = await getProgress(wanted.map(op => op.event_id));
  return operations.map(op => jobs.get(op.event_id) ?? (isCopyJob(op) ? {...reportOf(op), ...op} : op));
}
