// Parts that the list of MP servers and the page of one server share.

import {bytes, isKnown, words} from "../lib/format.js";
import {isUrgent} from "../lib/problems.js";
import {healthBadge} from "./problems.js";
import {badge, dim} from "./widgets.js";

const stateTones = {warming: "busy", draining: "busy", drained: "neutral", departed: "neutral"};

// serverBadges shows the health of a server, and its state unless it is in normal service.
export function serverBadges({state, contents}, problems) {
  if (state === "vanished") return badge("bad", "vanished");
  if (state !== "active") {
    return [problems.some(isUrgent) && healthBadge(problems), badge(stateTones[state] ?? "warn", words(state))];
  }
  return contents === "unknown" && !problems.length ? badge("neutral", "no cache events yet") : healthBadge(problems);
}

export const hitRateHint = "Requested tokens that the server found, in the last 5 minutes";

export const uniqueDataHint = "Pinned or used in the last hour, with no confirmed copy elsewhere";

export const uniqueData = server => isKnown(server.only_here_bytes) ? bytes(server.only_here_bytes) : dim("unknown");
