// The icons, as SVG paths on a 16 by 16 grid.

import {el} from "../lib/dom.js";

const paths = {
  overview: "M2.5 2.5h4.5v6h-4.5zM9.5 2.5h4v3h-4zM9.5 8h4v5.5h-4zM2.5 11h4.5v2.5h-4.5z",
  problems: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.01",
  servers: "M2 2.5h12v4.5h-12zM2 9h12v4.5h-12zM4.5 4.75v.01M4.5 11.25v.01",
  storage: "M2.5 4c0-2.5 11-2.5 11 0s-11 2.5-11 0v8c0 2.5 11 2.5 11 0v-8M2.5 8c0 2.5 11 2.5 11 0",
  tenants: "M8 2.5a2.5 2.5 0 1 0 0 5a2.5 2.5 0 1 0 0-5M3 13.5c0-5 10-5 10 0",
  models: "M8 1.5l5.5 3v7l-5.5 3l-5.5-3v-7zM2.5 4.5l5.5 3l5.5-3M8 7.5v7",
  pins: "M5 2h6M6 2v4.5l-2.5 3.5h9l-2.5-3.5v-4.5M8 10v4.5",
  routers: "M1.5 8h4l4-4.5h4.5M5.5 8l4 4.5h4.5M12 1.5l2 2l-2 2M12 10.5l2 2l-2 2",
  lookup: "M7 2.5a4.5 4.5 0 1 0 0 9a4.5 4.5 0 1 0 0-9M10.3 10.3l3.7 3.7",
  operations: "M1.5 8h3l2-5l3 10l2-5h3",
  cluster: "M6 2h4v4h-4zM1.5 10h4v4h-4zM10.5 10h4v4h-4zM8 6v2M3.5 10v-2h9v2",
  external: "M6.5 3h-3.5v10h10v-3.5M9.5 2.5h4v4M13.5 2.5l-6 6",
  check: "M3 8.5l3.5 3.5l6.5-7.5",
};

export const icon = name => el("svg.icon", {viewBox: "0 0 16 16", "aria-hidden": "true"}, el("path", {d: paths[name]}));
