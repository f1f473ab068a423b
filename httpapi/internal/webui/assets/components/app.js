// The frame around the current view, with its loading, stale and error states.

import {useErrorBoundary} from "preact/hooks";
import {el, joined} from "../lib/dom.js";
import {clock, plural} from "../lib/format.js";
import {isUrgent} from "../lib/problems.js";
import {failedOverFrom, otherReplicas, replicaName} from "../lib/replicas.js";
import {hrefWith, route} from "../lib/route.js";
import {isFresh, state, viewState} from "../lib/store.js";
import {viewOf, views} from "../views/index.js";
import {Dialog} from "./dialog.js";
import {backgroundRuns} from "./outcome.js";
import {problemCard} from "./problems.js";
import {Sidebar} from "./sidebar.js";
import {SignIn} from "./sign-in.js";
import {banner, link} from "./widgets.js";

const sameAgeMs = 10_000; // more than the pause between two refreshes

function healthPrefix({status, connectionError}) {
  if (connectionError) return "✗ Disconnected";
  const urgent = status?.problems.filter(isUrgent).length;
  return urgent > 0 && "⚠ " + plural(urgent, "problem");
}

// dataTime returns the time of the oldest data on the screen.
const dataTime = loaded => Math.min(state.updatedAt, loaded.updatedAt ?? Infinity);

function connection({status, connectionError}, loaded) {
  if (!status) return null;
  const switched = status.nodes.some(n => n.node_id === failedOverFrom)
    && `switched from ${replicaName(status, failedOverFrom)}, which stopped responding`;
  return el("p.connection", {class: connectionError && "lost"},
    joined([`Replica ${replicaName(status, status.node_id)}`, switched, `updated ${clock(dataTime(loaded))}`]));
}

// describeAge dates the data of a stale view. The status is requested on its own, so it can be newer than the rest.
function describeAge({connectionError, updatedAt}, loaded) {
  const oldest = dataTime(loaded), newest = Math.max(updatedAt, loaded.updatedAt ?? 0);
  if (!connectionError) return ` The cluster's status is current, but other data may be as old as ${clock(oldest)}.`;
  return newest - oldest < sameAgeMs ? ` The data below is from ${clock(oldest)}.`
    : ` The data below is from between ${clock(oldest)} and ${clock(newest)}.`;
}

// failure explains why the view is stale or missing, or returns null if it is up to date.
function failure({status, connectionError, needsLogin}, loaded, hasContent) {
  const {error} = loaded;
  if (!connectionError && !error) return null;
  const age = hasContent && describeAge(state, loaded);
  if (needsLogin) {
    return banner("bad", "Your session has expired.", connectionError, age, " ",
      el("button", {type: "button", onClick: () => location.reload()}, "Reload"));
  }
  if (!connectionError) return banner("bad", "Cannot load this view.", error, age, " Retrying.");
  const others = (status ? otherReplicas(status) : [])
    .map(({id, page}) => el("a", {href: page + hrefWith({})}, replicaName(status, id)));
  return banner("bad", "Disconnected.", connectionError, age, " Retrying.",
    others.length > 0 && [" Other replicas: ", joined(others, ", ")]);
}

const skeleton = el("div.skeleton", {role: "status"},
  el("span.visually-hidden", "Loading"), el("div"), el("div"), el("div"));

// View draws a view. If that fails, the navigation keeps working.
function View({view, data, isStale}) {
  const [error] = useErrorBoundary(thrown => reportError(thrown));
  if (error) return banner("bad", "Cannot show this view.", `${error.message}. Reload the page after an upgrade.`);
  return el("div.view", {class: isStale && "stale"},
    el(view.render, {data, status: state.status, problemsOf: state.problemsOf}));
}

export function App() {
  if (state.signIn) {
    document.title = "Sign in · kvctrl";
    return el(SignIn, state.signIn);
  }
  const view = viewOf(route), loaded = viewState(), title = view.title ?? route.id;
  const hasContent = Boolean(state.status && (!view.load || loaded.updatedAt));
  const error = failure(state, loaded, hasContent);
  const isStale = Boolean(error || view.load && !isFresh(loaded));
  document.title = joined([healthPrefix(state), title, "kvctrl"]).join("");
  return el("div.app",
    el("button.skip", {type: "button", onClick: () => document.querySelector("h1").focus()}, "Skip to content"),
    el(Sidebar, {status: state.status}),
    el("main",
      el("div.page-head",
        el("div.page-title",
          !view.title && el("span.breadcrumb", link(views[route.name].title, route.name), " /"),
          el("h1", {tabindex: -1}, title)),
        connection(state, loaded)),
      error,
      hasContent ? el(View, {key: route.name + "/" + route.id, view, data: loaded.data, isStale})
        : error ? problemCard(state.status?.problems.filter(isUrgent) ?? []) : skeleton),
    backgroundRuns(state.backgroundRuns),
    state.dialog && el(Dialog, state.dialog));
}
