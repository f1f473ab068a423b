// Starts the web UI.

import {render} from "preact";
import {App} from "./components/app.js";
import {el} from "./lib/dom.js";
import {onNavigate, restoreScroll, route} from "./lib/route.js";
import {closeDialog} from "./lib/runs.js";
import {onChange, refreshView, startPolling} from "./lib/store.js";
import {viewOf} from "./views/index.js";

const draw = () => render(el(App), document.getElementById("app"));

onChange(draw);
onNavigate(({pathChanged}) => {
  refreshView({unlessFresh: !pathChanged});
  if (pathChanged) closeDialog(); // Its subject belongs to the previous view.
  draw();
  if (pathChanged) document.querySelector("h1")?.focus({preventScroll: true}); // Screen readers announce the new view.
  restoreScroll(pathChanged);
});
startPolling(() => viewOf(route));
draw();
