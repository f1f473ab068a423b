// Holds everything that the UI shows, and keeps it fresh. It polls the cluster's status and the current view's data.

import {ApiError, ProxyError, request, sleep, token} from "./api.js";
import {indexProblems} from "./problems.js";
import {failOver} from "./replicas.js";
import {route} from "./route.js";

const refreshIntervalMs = 3000;
const retryIntervalMs = 1000;
const failOverAfterMs = 4000; // The UI switches to another replica after the status has failed for this long.
const maxCachedViews = 8;     // The back button shows these at once.

export const state = {
  status: null,          // the last response of GET /admin/status
  problemsOf: () => [],  // (kind, name) => the problems of that subject
  updatedAt: null,       // when the status arrived, by the browser's clock
  connectionError: null, // why the last request for the status failed
  needsLogin: false,     // whether that was because a proxy wants the user to log in
  signIn: null,          // {error} while the UI asks for an API token
  dialog: null,          // {title, actions} while the action dialog is open
};

if (document.body.dataset.needsToken === "true" && !token.get()) state.signIn = {};

let listener = () => {};
let currentView;
let clockOffsetMs = 0;
let failingSince = null;
const loaded = new Map(); // view key -> {data, error, updatedAt, pending}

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

function describe(error) {
  if (error instanceof ProxyError) return error.message + ".";
  if (error instanceof ApiError) return `${location.host} returned an error: ${error.message}.`;
  return `${location.host} is not responding.`;
}

async function refreshStatus() {
  const sentToken = token.get();
  let response;
  try {
    response = await request("/admin/status?problems=detailed");
  } catch (error) {
    if (error.status === 401) {
      if (token.get() !== sentToken) return;
      token.set(null);
      update({signIn: {error: sentToken ? "Invalid API token." : state.signIn?.error}});
      return;
    }
    const needsLogin = error instanceof ProxyError;
    failingSince = needsLogin ? null : failingSince ?? performance.now();
    update({connectionError: describe(error), needsLogin, signIn: null});
    if (needsLogin) return;
    if (state.status && performance.now() - failingSince > failOverAfterMs) await failOver(state.status);
    return;
  }
  const {body: status, time} = response;
  failingSince = null;
  clockOffsetMs = Math.abs(time - Date.now()) > 2000 ? time - Date.now() : 0; // The Date header has whole seconds.
  update({status, problemsOf: indexProblems(status.problems), updatedAt: Date.now(), connectionError: null,
    needsLogin: false, signIn: null});
}

// refreshView loads the current view's data. A call during a load returns the promise of that load.
export function refreshView({ifMissing = false} = {}) {
  const {load} = currentView(), entry = viewState();
  if (!load || ifMissing && entry.updatedAt) return Promise.resolve();
  entry.pending ??= load(route)
    .then(data => ({data, error: null, updatedAt: Date.now()}),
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

// startPolling refreshes the UI while its tab is visible. getView returns the current view.
export async function startPolling(getView) {
  currentView = getView;
  const isActive = () => !document.hidden && !state.signIn;
  document.addEventListener("visibilitychange", () => isActive() && refresh());
  for (;;) {
    const start = performance.now();
    if (isActive()) await Promise.all([refreshStatus(), refreshView()]).catch(reportError);
    // Back off when refreshes are slow, so that open tabs do not add to the load of a busy replica.
    const pause = Math.min(Math.max(refreshIntervalMs, 2 * (performance.now() - start)), 3 * refreshIntervalMs);
    await sleep(failingSince === null ? pause : retryIntervalMs);
  }
}
