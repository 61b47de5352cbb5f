// The group view of the page. With a state topic, a member's response covers the whole group.

import { confirmPause } from "./actions.js";
import { isGroup, status } from "./api.js";
import { expiry, rate, since } from "./describe.js";
import {
  $, NONE, Table, button, byName, count, duration, number, perSecond, setText, words,
} from "./widgets.js";

/** History samples are five seconds apart. A distance above this is drawn as a gap. */
const GAP_MS = 7500;

/** The live and the missing members by id, each with a `name`. */
let members = new Map();

/** Returns a member's host name, plus the start of its id if several members share the host. */
export const memberName = (id) => (id == null ? "No owner" : members.get(id)?.name ?? id);

const version = ({ member }) =>
  `${member.version || "unknown"}${member.commit ? ` (${member.commit})` : ""}`;

/** The distinct versions in the status of a member or a group. */
export const versions = (of) => [...new Set((of.members ?? [of]).map(version))].sort();

/** Adds fields to the group's response, so that the page can treat it as one member's status. */
export function adopt(next) {
  const missing = (next.missing_members ?? []).map((row) => ({ ...row, isMissing: true }));
  const all = [...next.members, ...missing];
  const hosts = all.map(({ member }) => member.host);
  const isUnique = (host) => host && hosts.indexOf(host) === hosts.lastIndexOf(host);
  members = new Map();
  for (const row of all) {
    const { id, host } = row.member;
    const name = isUnique(host) ? host : `${host} ${id.slice(0, 6)}`;
    // Without the state topic, this member cannot tell what the others do.
    const isUnknown = !next.state_topic.available && id !== next.member.id;
    members.set(id, { ...row, name, isUnknown });
  }
  const paused = new Set(next.state_topic.pauses.map(({ queue }) => queue));
  next.partitions = next.partitions.map((row) => (
    { finished_above: 0, in_flight: 0, ...row, paused: paused.has(row.queue) || row.paused }
  ));
  for (const incident of next.incidents ?? []) {
    const { members: ids, what } = incident;
    const who = ids.length > 1 ? `${ids.length} members` : memberName(ids[0]);
    if (ids.length > 0) incident.what = `${who}: ${what}`;
  }
}

export function history({ history }) {
  return history.flatMap((point, n) => {
    const sample = { ...point, time: point.time_ms };
    const followsGap = n > 0 && point.time_ms - history[n - 1].time_ms > GAP_MS;
    return followsGap ? [{ time: point.time_ms - 1 }, sample] : [sample];
  });
}

export const changed = (entry) => (entry.changed_ms ? `${since(entry.changed_ms)} ago` : NONE);

/** Marks a key or a partition whose report is no longer updated. */
export function oldReport({ member: id, reported_ago: ofFormerOwner }) {
  const owner = members.get(id);
  const seconds = ofFormerOwner ?? (owner?.isUnknown ? owner.silent_for : null);
  return seconds == null ? null : `reported ${duration(seconds)} ago`;
}

export const ownerColumn = {
  label: "Owner",
  kind: "name",
  text: (row) => memberName(row.member),
  note: oldReport,
  tone: (row) => row.member == null && "bad",
  shown: isGroup,
};

/** Returns the reason and the expiry of a limit in the state topic, to follow its value. */
export function limitNote(name) {
  const stored = status.state_topic?.limits.find((limit) => limit.name === name) ?? {};
  return [stored.reason, expiry(stored)].filter(Boolean).map((part) => ` · ${part}`).join("");
}

function memberState(row) {
  const { health, paused, held_for, breaker, problems_total, notices_total } = row;
  if (row.isMissing) return ["Missing", "bad"];
  if (row.isUnknown) return ["Unknown", "plain"];
  if (!health.live) return [health.source === "closed" ? "Stopped" : "Not live", "bad"];
  if (!health.ready) return [health.source === "joining" ? "Joining" : "Not ready", "bad"];
  if (breaker.state !== "closed") return [`Breaker ${breaker.state}`, "bad"];
  if (paused || held_for != null) return [paused ? "Paused" : "Held", "warn"];
  if (problems_total > (notices_total ?? 0)) return ["Degraded", "warn"];
  return [words(health.source === "idle" ? "idle" : "healthy"), ""];
}

/** A column from the member's report, which is dimmed if the report is old. */
const reported = (...column) => ({
  ...number(...column),
  tone: (row) => (row.isMissing || row.isUnknown) && "plain",
});

const lastSeen = (seconds) => (seconds >= 2 ? `${duration(seconds)} ago` : "now");
const uptime = (row) => Math.max(1, (row.time_ms - row.member.started_ms) / 1000);

const memberTable = new Table($("#members"), (row) => row.member.id, [
  { label: "Member", kind: "name", text: (row) => row.name },
  { label: "State", text: (row) => memberState(row)[0], tone: (row) => memberState(row)[1] },
  { label: "Last seen", text: (row) => lastSeen(row.silent_for) },
  { label: "Version", text: version, shown: () => versions(status).length > 1 },
  reported("Partitions", (row) => row.partitions),
  reported("Unfinished", (row) => row.gauges.unfinished),
  reported("Running", (row) => row.gauges.running),
  reported("Keys waiting", (row) => row.gauges.keys_waiting),
  {
    ...reported("Rate share", (row) => row.rate_share, perSecond),
    shown: () => status.state_topic.group_rate_limit != null,
  },
  reported("Up for", uptime, duration),
], renderGroup);

const pauseTable = new Table($("#pauses"), (pause) => pause.queue, [
  { label: "Applies to", kind: "name", text: (pause) => pause.queue ?? "The whole group" },
  { label: "Lasts", text: (pause) => expiry(pause) || "Until it is resumed" },
  { label: "Changed", text: changed },
  { label: "Reason", kind: "prose", text: (pause) => pause.reason ?? NONE },
  button(() => "Resume", (pause) => confirmPause(true, pause.queue)),
], renderGroup);

const letterTable = new Table($("#letters"), (row, n) => n, [
  number("Letters", (row) => row.count),
  { label: "Tenant", kind: "key", text: (row) => row.tenant || NONE },
  { label: "Reason", kind: "prose", text: (row) => row.reason },
], renderGroup);

export function renderGroup() {
  const { dead_letters_by: letters, state_topic: topic } = status;
  for (const node of document.querySelectorAll(".of-group")) node.hidden = false;
  const rank = (row) => ["bad", "plain", "warn", ""].indexOf(memberState(row)[1]);
  const rows = [...members.values()];
  rows.sort((one, other) => rank(one) - rank(other) || byName.compare(one.name, other.name));
  const live = status.members.length;
  const missing = rows.length > live ? `, and ${count(rows.length - live)} missing` : "";
  setText($("#members .count"), count(live) + missing);
  memberTable.showAll(rows, "No member has reported.");
  $("#pauses").hidden = topic.pauses.length === 0;
  pauseTable.showAll(topic.pauses, "");
  $("#letters").hidden = letters.length === 0;
  letterTable.showAll(letters, "");
  for (const name of ["group_rate_limit", "group_tenant_rate_limit"]) {
    setText($(`#${name.replaceAll("_", "-")}`), rate(topic[name]) + limitNote(name));
  }
}
