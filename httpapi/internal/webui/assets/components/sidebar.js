// The navigation, which is a sidebar on a wide screen and rows of tabs on a narrow one.

import {token} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {number} from "../lib/format.js";
import {isUrgent} from "../lib/problems.js";
import {otherPlane} from "../lib/replicas.js";
import {href, route} from "../lib/route.js";
import {views} from "../views/index.js";
import {icon} from "./icons.js";

function signOut() {
  token.set(null);
  location.reload();
}

export function Sidebar({status}) {
  const urgent = status?.problems.filter(isUrgent).length;
  const other = status && otherPlane(status);
  return el("header.sidebar",
    el("a.brand", {href: href("")}, "kvctrl ", el("small", document.body.dataset.version)),
    el("nav", {"aria-label": "Views"},
      Object.entries(views).map(([name, view]) =>
        el("a", {key: name, href: href(name), "aria-current": name === route.name ? "page" : null},
          icon(view.icon), view.title, name === "problems" && urgent > 0 && el("span.pill", number(urgent)))),
      other?.page && other.count > 0 && el("a.other-plane", {href: other.page}, icon("external"), other.name)),
    el("div.sidebar-foot",
      el("a", {href: "metrics"}, "Metrics"),
      el("a", {href: "openapi.json"}, "OpenAPI"),
      token.get() && el("button.link", {type: "button", onClick: signOut}, "Sign out")));
}
