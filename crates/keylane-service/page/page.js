// The status page of one member, or of its group. It polls the admin API, and draws a bounded
// number of rows.

import {
  actOnName, confirmLimit, confirmPause, confirmRelease, confirmRemoval, confirmRule,
} from "./actions.js";
import { hasSink, isGroup, request, setStatus, setToken, status, token } from "./api.js";
import { loadBlocked, renderCauses } from "./blocked.js";
import { expiry, keyName, rate, ruleEffect, ruleTarget, tenantName } from "./describe.js";
import {
  adopt, changed, history, limitNote, memberName, ownerColumn, renderGroup, versions,
} from "./group.js";
import {
  $, HISTORY_MS, NONE, Table, button, byName, compact, count, drawChart, duration, element, number,
  perSecond, setText, utc, words,
} from "./widgets.js";

const POLL_MS = 2000;
const PROBLEMS_SHOWN = 3;

// State

let samples = [];
/** When the status arrived, by the browser's clock. */
let receivedMs = 0;

function record(next) {
  if (next.members) {
    adopt(next);
    samples = history(next);
    return;
  }
  const previous = status?.member.id === next.member.id ? status : null;
  if (!previous) samples = [];
  if (previous && next.time_ms <= previous.time_ms) return;
  if (previous) {
    const seconds = (next.time_ms - previous.time_ms) / 1000;
    const rate = (name) => (next.counters[name] - previous.counters[name]) / seconds;
    // The page was hidden or frozen, so leave a gap in the charts.
    if (seconds > 30) samples.push({ time: next.time_ms });
    else samples.push({
      time: next.time_ms, succeeded: rate("succeeded"), failed: rate("failed"),
      dropped: rate("dead_lettered") + rate("skipped"), p50: next.latency.recent?.p50, p99: next.latency.recent?.p99,
    });
  }
  samples = samples.filter((sample) => sample.time >= next.time_ms - HISTORY_MS);
}

// Sections

const partitionTable = new Table($("#partitions"), (it) => it.queue, [
  { label: "Partition", kind: "name", text: (it) => it.queue + (it.paused ? " (paused)" : ""), tone: (it) => it.paused && "warn" },
  ownerColumn,
  number("Committed", (it) => it.committed),
  { label: "From the commit to the end", kind: "wide", draw: drawProgress },
  number("End", (it) => it.end),
  number("Finished above", finishedAbove),
  number("Unfinished", (it) => it.unfinished),
  number("Oldest", (it) => it.oldest, duration),
  button((it) => (it.paused ? "Resume" : "Pause"), (it) => confirmPause(it.paused, it.queue)),
], render);

const tenantTable = new Table($("#tenants"), (it, n) => it.tenant_hex ?? n, [
  { label: "Tenant", kind: "key", text: tenantName },
  { label: "State", text: (it) => words(it.state), tone: (it) => ({ active: "", failing: "bad" })[it.state] ?? "warn" },
  number("Waiting", (it) => it.waiting),
  number("Running", (it) => it.running),
  number("Oldest", (it) => it.age || null, duration),
  number("Weight", (it) => it.weight),
  { label: "Last error", kind: "wide", text: (it) => it.error },
  button(() => "Actions", (it) => actOnName(it, "tenant", "Tenant", tenantName(it))),
], render);

const ruleTable = new Table($("#rules"), (it) => it.id, [
  { label: "Applies to", kind: "key", text: ruleTarget },
  { label: "Effect", kind: "prose", text: (rule) => ruleEffect(rule) + (rule.spent ? " (spent)" : "") },
  { label: "Id", kind: "name", text: (it) => it.id },
  { label: "Lasts", text: (it) => expiry(it) || (it.durable ? "Durable" : "Until a restart"), tone: (it) => !it.durable && "warn" },
  { label: "Changed", text: changed, shown: isGroup },
  { label: "Reason", kind: "prose", text: (it) => it.reason ?? NONE, shown: isGroup },
  button(() => "Remove", confirmRemoval),
], render);

const hotTable = new Table($("#hot"), (it, n) => n, [
  { label: "Key", kind: "key", text: keyName },
  number("Handler time", (it) => it.busy, duration),
  button(() => "Actions", (it) => actOnName(it, "key", "Key", keyName(it))),
], render);

function finishedAbove({ committed, watermark, finished_above }) {
  return finished_above + Math.max(0, (watermark ?? 0) - (committed ?? watermark ?? 0));
}

const extent = (partition) => finishedAbove(partition) + Math.max(partition.in_flight, partition.unfinished ?? 0);

/** The number of messages that a full progress bar represents. */
let barScale = 1;

/** Shows amounts, not positions: finished and unfinished messages are interleaved in the partition. */
function drawProgress(cell, partition) {
  if (!cell.firstChild) {
    cell.appendChild(element("div", "track")).append(...["good", "busy", "rest"].map((tone) => element("span", tone)));
    cell.firstChild.role = "img";
  }
  const { in_flight: fetched, unfinished } = partition;
  const sizes = [finishedAbove(partition), fetched, Math.max(0, (unfinished ?? 0) - fetched)];
  cell.firstChild.style.width = `${(100 * extent(partition)) / barScale}%`;
  sizes.forEach((size, n) => (cell.firstChild.children[n].style.flex = size ? `${size} 0 2px` : "none"));
  const [finished, inFlight, rest] = sizes.map(count);
  cell.title = cell.firstChild.ariaLabel = `${finished} finished, ${inFlight} in flight, ${rest} not fetched`;
}

function showState(text, tone) {
  setText($("#state"), text);
  $("#state").className = `pill ${tone}`;
  setText($("title"), `${text} · ${$("#group").textContent}`);
}

function renderHeader() {
  const { member, health, paused } = status;
  const uptime = `up ${duration(Math.max(1, (status.time_ms - member.started_ms) / 1000))}`;
  const identity = isGroup() ? [`all members, as ${memberName(member.id)} sees them`] : [member.host, `pid ${member.pid}`, uptime];
  const builds = versions(status);
  identity.push(`${builds.length > 1 ? "mixed versions:" : "Keylane"} ${builds.join(", ")}`);
  setText($("#group"), member.group ?? "Keylane");
  setText($("#member"), [member.topics.join(", "), member.source && `${member.source.kind} ${member.source.address}`, ...identity].filter(Boolean).join(" · "));
  setText($("#pause-member"), `${paused ? "Resume" : "Pause"} ${isGroup() ? "group" : "member"}`);
  $("#release").hidden = status.held_for == null && status.tenants.every((it) => it.held_for == null);
  if (!health.live) showState(health.source === "closed" ? "Stopped" : "Not live", "bad");
  else if (!health.ready) showState(health.source === "joining" ? "Joining" : "Not ready", "bad");
  else if (paused) showState("Paused", "warn");
  else if (status.held_for != null) showState(`Held for ${duration(status.held_for)}`, "warn");
  else if (health.problems.some((it) => it.severity !== "notice")) showState("Degraded", "warn");
  else showState(health.source === "idle" ? "Idle" : "Healthy", "good");
}

function renderSummary() {
  const { counters, gauges } = status;
  const now = samples.at(-1) ?? {};
  const ifAny = (name) => (counters[name] ? `, ${compact(counters[name])} ${name}` : "");
  const tiles = {
    throughput: [perSecond(now.succeeded), `${compact(counters.succeeded)} delivered${ifAny("filtered")}${ifAny("superseded")}`],
    failed: [perSecond(now.failed), `${compact(counters.failed)} in total`],
    latency: [duration(now.p99), `median ${duration(now.p50)}`],
    unfinished: [compact(gauges.unfinished), `${compact(gauges.runnable)} runnable, ${gauges.delayed ? `${compact(gauges.delayed)} delayed` : `lag ${compact(gauges.lag)}`}`],
    keys: [compact(gauges.keys_waiting), `${compact(gauges.parked + gauges.spilled)} messages parked`],
    dead: [hasSink() ? compact(counters.dead_lettered) : "Off", `${compact(counters.skipped - counters.filtered)} skipped`],
  };
  for (const [name, [value, note]] of Object.entries(tiles)) {
    setText($(`#tile-${name}`), value);
    setText($(`#note-${name}`), note);
  }
  const rates = [["succeeded", "Succeeded", "accent"], ["failed", "Failed", "bad"], ["dropped", "Skipped or dead-lettered", "busy"]];
  drawChart($("#throughput"), samples, rates, compact, 2);
  drawChart($("#latency"), samples, [["p50", "Median", "accent"], ["p99", "p99", "plain"]], duration, 1e-4);
}

function renderProblems() {
  const [section, list, toggle] = [$("#problems"), $("#problems ul"), $("#problems button")];
  const isOpen = section.classList.contains("open");
  const incidents = status.incidents ?? [];
  const problems = incidents.slice(0, isOpen ? undefined : PROBLEMS_SHOWN);
  section.hidden = problems.length === 0;
  setText($("#problems .count"), count(incidents.length));
  setText(toggle, isOpen ? "Show less" : "Show more");
  toggle.ariaExpanded = isOpen;
  while (list.children.length > problems.length) list.lastChild.remove();
  problems.forEach(({ what: first, lasting, problems: alike }, n) => {
    const what = alike > 1 ? `${first} (and ${count(alike - 1)} more with this cause)` : first;
    setText(list.children[n] ?? list.appendChild(element("li")), lasting ? `${what}, for ${duration(lasting)}` : what);
  });
  const isCut = [...list.children].some((item) => item.scrollWidth > item.clientWidth);
  toggle.hidden = !isOpen && !isCut && incidents.length <= PROBLEMS_SHOWN;
}

function renderPartitions() {
  const filter = $("#partitions input").value.trim();
  const weight = $("#partitions select").value === "name" ? () => 0 : (it) => it.unfinished ?? 0;
  const partitions = status.partitions.filter((it) => it.queue.includes(filter) || (isGroup() && memberName(it.member).includes(filter)));
  const isUnowned = (it) => it.member === null;
  partitions.sort((a, b) => isUnowned(b) - isUnowned(a) || weight(b) - weight(a) || byName.compare(a.queue, b.queue));
  barScale = partitions.reduce((most, it) => Math.max(most, extent(it)), 1000);
  setText($("#partitions .count"), count(status.partitions.length));
  partitionTable.showAll(partitions, filter ? "No partition matches." : `This ${isGroup() ? "group" : "member"} has no partitions.`);
}

function renderFlow() {
  const { breaker, limits, gauges } = status;
  const size = (bytes) => (bytes < 2 ** 20 ? `${count(bytes / 1024)} KiB` : `${compact(bytes / 2 ** 20)} MiB`);
  setText($("#breaker"), words(breaker.state) + (breaker.openings ? ` · openings: ${count(breaker.openings)}` : ""));
  $("#breaker").className = breaker.state === "closed" ? "" : "bad";
  setText($("#running"), count(gauges.running));
  const calls = limits.concurrency == null ? "None" : count(limits.concurrency);
  setText($("#concurrency"), calls + limitNote("concurrency_limit"));
  setText($("#rate-limit"), rate(limits.rate_limit) + limitNote("rate_limit"));
  setText($("#key-rate-limit"), rate(limits.key_rate_limit) + limitNote("key_rate_limit"));
  setText($("#in-flight"), `${count(gauges.in_flight)} messages · ${size(gauges.in_flight_bytes)}`);
}

function render() {
  if (!status) return;
  renderHeader();
  renderAge();
  renderSummary();
  renderProblems();
  renderCauses();
  renderPartitions();
  renderFlow();
  if (isGroup()) renderGroup();
  const { tenants, tenants_total: total, rules } = status;
  // Only tenants with unfinished messages are listed. The section stays, so that the page does not jump.
  if (tenants.length > 0) $("#tenants").hidden = false;
  setText($("#tenants .count"), total > tenants.length ? `${tenants.length} of ${count(total)}` : total);
  tenantTable.showAll(tenants, "No tenant has unfinished messages.");
  setText($("#rules .count"), rules.length || "");
  ruleTable.showAll(rules, "No rules. A rule pauses, limits, skips or dead-letters a key or a tenant.");
  hotTable.showAll(status.hot_keys.slice(0, 5), "No key stands out.");
}

// Updates

function renderAge() {
  if ($("#live").checked) return setText($("#age"), "");
  const age = duration(Math.max(1, Math.round((Date.now() - receivedMs) / 1000)));
  setText($("#age"), `Data from ${utc(status.time_ms)}, ${age} ago`);
}

async function refresh() {
  try {
    let next = await request(isGroup() ? "group?cached=true" : "status?cached=true");
    if (next.state_topic && !next.members) next = await request("group?cached=true");
    record(next);
    setStatus(next);
    receivedMs = Date.now();
    $("#login").hidden = $("#offline").hidden = true;
    $("#content").hidden = $("#controls").hidden = false;
    $("#content").classList.remove("stale");
    render();
    await loadBlocked();
  } catch (error) {
    showFailure(error);
  }
}

function showFailure(error) {
  if (error.status === 401) {
    showState("Locked", "plain");
    setText($("#login-hint"), token ? "The token was rejected." : "This member requires its admin token.");
    $("#content").hidden = $("#controls").hidden = $("#offline").hidden = true;
    $("#login").hidden = false;
    return $("#token").focus();
  }
  showState("No connection", "bad");
  const since = status ? ` The data below is from ${utc(status.time_ms)}.` : "";
  setText($("#offline"), `The member does not respond (${error.message}).${since}`);
  $("#offline").hidden = false;
  $("#content").classList.add("stale");
}

async function poll() {
  if (!status || ($("#live").checked && !document.hidden)) {
    if ($("#login").hidden) await refresh();
  }
  if (status) renderAge();
  setTimeout(poll, POLL_MS);
}

// Start

$("#partitions input").oninput = $("#partitions select").onchange = () => {
  partitionTable.page = 0;
  renderPartitions();
};
$("#problems button").onclick = () => {
  $("#problems").classList.toggle("open");
  renderProblems();
};
$("#login").onsubmit = (event) => {
  event.preventDefault();
  const entered = $("#token").value.trim();
  $("#token").value = "";
  // A token must be printable ASCII to fit in a header, so any other token is wrong.
  if (!/^[ -~]+$/.test(entered)) return setText($("#login-hint"), "The token was rejected.");
  setToken(entered);
  refresh();
};
$("#add-rule").onclick = () => confirmRule("key");
$("#pause-member").onclick = () => confirmPause(status.paused);
$("#release").onclick = confirmRelease;
$("#change-limit").onclick = confirmLimit;
$("#live").onchange = renderAge;
document.addEventListener("submitted", refresh);
document.addEventListener("failed", (event) => showFailure(event.detail));
addEventListener("resize", render);
poll();
