// Holds everything that the UI shows, and keeps it fresh. It polls the cluster's status and the current view's data.

import {ApiError, NoResponseError, ProxyError, request, sleep, token} from "./api.js";
import {sentence} from "./format.js";
import {indexProblems} from "./problems.js";
import {failOver, responds} from "./replicas.js";
import {route} from "./route.js";

const refreshIntervalMs = 3000;
const retryIntervalMs = 1000;
const failOverAfterMs = 4000; // The UI switches to another replica after the status has failed for this long.
const probeAfterMs = 1000;    // A replica whose status takes longer may be frozen.
const maxAgeMs = 30_000;      // Older data is shown as stale.
const maxCachedViews = 8;     // The back button shows these at once.

export const state = {
  status: null,          // the last response of GET /admin/status
  problemsOf: () => [],  // (kind, name) => the problems of that subject
  updatedAt: null,       // when the status arrived, by the browser's clock
  connectionError: null, // why the last request for the status failed
  needsLogin: false,     // whether that was because a proxy wants the user to log in
  signIn: null,          // {error} while the UI asks for an API token
  dialog: null,          // {title, details, actions, run} while the action dialog is open; see runs.js
  backgroundRuns: [],    // the runs whose dialog was closed before they ended
};

if (document.body.dataset.needsToken === "true" && !token.get()) state.signIn = {};

let listener = () => {};
let currentView;
let clockOffsetMs = 0;
let failingSince = null;
let statusRequestedAt = 0; // of the latest request that has ended
let invalidations = 0;
const loaded = new Map(); // view key -> {data, error, updatedAt, invalidations, pending}

// onChange sets the function that draws the UI.
export function onChange(f) {
  listener = f;
}

export function update(changes) {
  Object.assign(state, changes);
  listener();
}

// now returns the replica's time in Unix seconds, because the browser's clock may be wrong.
export const now = () => (Date.now() + clockOffsetMs) / 1000;

// viewState returns what has been loaded for the current view.
export function viewState() {
  const params = (currentView().loadParams ?? []).map(name => route.params[name]);
  const key = JSON.stringify([route.name, route.id, ...params]);
  const entry = loaded.get(key) ?? {};
  loaded.delete(key);
  loaded.set(key, entry);
  if (loaded.size > maxCachedViews) loaded.delete(loaded.keys().next().value);
  return entry;
}

// isFresh reports whether a view's data is recent, and was requested after the user's last action.
export const isFresh = entry => entry.invalidations === invalidations && Date.now() - entry.updatedAt < maxAgeMs;

const describe = error =>
  error instanceof ApiError ? `${location.host} returned an error: ${error.message}.` : error.message + ".";

// isFrozen waits for a request, and returns true as soon as the replica fails to answer even a health check. It tells
// a frozen replica from one that is only slow.
async function isFrozen(pending) {
  const ended = pending.then(() => true);
  if (await Promise.race([ended, sleep(probeAfterMs)])) return false;
  return !await Promise.race([ended, responds(location.origin + location.pathname, failOverAfterMs - probeAfterMs)]);
}

async function reportFailure(error, requestedAt) {
  const needsLogin = error instanceof ProxyError;
  failingSince = needsLogin ? null : failingSince ?? requestedAt;
  update({connectionError: describe(error), needsLogin, signIn: null});
  const wouldLoseWork = state.dialog?.run || state.backgroundRuns.length || currentView().hasInput?.();
  if (needsLogin || wouldLoseWork || !state.status) return;
  if (performance.now() - failingSince >= failOverAfterMs) await failOver(state.status);
}

async function refreshStatus() {
  const sentToken = token.get(), requestedAt = performance.now();
  const isOvertaken = () => requestedAt < statusRequestedAt;
  const pending = request("/admin/status?problems=detailed").then(response => ({response}), error => ({error}));
  while (await isFrozen(pending) && !isOvertaken()) await reportFailure(new NoResponseError(), requestedAt);
  const {response, error} = await pending;
  if (isOvertaken()) return;
  statusRequestedAt = requestedAt;
  if (error?.status === 401 || error?.status === 403) {
    if (token.get() !== sentToken) return;
    token.set(null);
    if (error.status === 403) return update({signIn: {error: sentence(error.message) + "."}});
    return update({signIn: {error: sentToken ? "Invalid API token." : state.signIn?.error}});
  }
  if (error) return reportFailure(error, requestedAt);
  const {body: status, time} = response;
  failingSince = null;
  clockOffsetMs = Math.abs(time - Date.now()) > 2000 ? time - Date.now() : 0; // The Date header has whole seconds.
  update({status, problemsOf: indexProblems(status.problems), updatedAt: Date.now(), connectionError: null,
    needsLogin: false, signIn: null});
}

// refreshView loads the current view's data. A call during a load returns the promise of that load.
export function refreshView({unlessFresh = false} = {}) {
  const {load} = currentView(), entry = viewState();
  if (!load || unlessFresh && isFresh(entry)) return Promise.resolve();
  const age = {updatedAt: Date.now(), invalidations};
  entry.pending ??= load(route)
    .then(data => ({data, error: null, ...age}),
      error => ({error: error.status === 401 ? null : describe(error)}))
    .then(result => {
      Object.assign(entry, result, {pending: null});
      listener();
    });
  return entry.pending;
}

// refresh updates the UI with data that is newer than the call.
export async function refresh() {
  await viewState().pending;
  await Promise.all([refreshStatus(), refreshView()]);
}

// invalidate marks the data of all views as stale, and reloads the current one.
export function invalidate() {
  invalidations++;
  listener();
  return refresh();
}

const isActive = () => !document.hidden && !state.signIn;

async function poll(refreshPart) {
  for (;;) {
    const start = performance.now();
    if (isActive()) await refreshPart().catch(reportError);
    // Back off when refreshes are slow, so that open tabs do not add to the load of a busy replica.
    const pause = Math.min(Math.max(refreshIntervalMs, 2 * (performance.now() - start)), 3 * refreshIntervalMs);
    await sleep(failingSince === null ? pause : retryIntervalMs);
  }
}

// startPolling refreshes the UI while its tab is visible. getView returns the current view. The status has its own
// loop, so that a slow view does not delay the detection of a failure.
export function startPolling(getView) {
  currentView = getView;
  document.addEventListener("visibilitychange", () => {
    if (!isActive()) return;
    listener(); // The data has aged in the meantime.
    refresh();
  });
  poll(refreshStatus);
  poll(refreshView);
}
