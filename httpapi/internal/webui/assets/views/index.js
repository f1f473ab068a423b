// The views of this plane, in the order of the navigation. A view has these properties:
//   title, icon  its entry in the navigation
//   load(route)  gets its data, at every refresh. Only data that comes from here is kept fresh
//   loadParams   the URL parameters on which load depends
//   render       its component, with the properties data, status and problemsOf
//   hasInput()   reports whether it holds input that is not in the URL, which another replica's page would lack
//   detail       the view of one item, whose ID is in the URL

import {emptyState, link} from "../components/widgets.js";
import {el} from "../lib/dom.js";
import {cluster} from "./cluster.js";
import {engines} from "./engines.js";
import {lookup} from "./lookup.js";
import {models} from "./models.js";
import {operations} from "./operations.js";
import {overview} from "./overview.js";
import {pins} from "./pins.js";
import {problems} from "./problems.js";
import {routers} from "./routers.js";
import {servers} from "./servers.js";
import {storage} from "./storage.js";
import {tenants} from "./tenants.js";

export const views = {
  "": overview,
  problems,
  ...plane === "engines" ? {engines} : {servers, storage, tenants, models, pins, routers},
  lookup,
  operations,
  cluster,
};

const notFound = {
  title: "Page not found",
  render: () => el("section.card", emptyState("This port has no such view", link("Go to the overview", ""))),
};

export function viewOf({name, id}) {
  const view = Object.hasOwn(views, name) ? views[name] : null;
  return (id ? view?.detail : view) ?? notFound;
}
