// The status page of one member, or of its group. It polls the admin API, and draws a bounded number of rows.

import {
  HISTORY_MS, NONE, PAGE_ROWS, Table, compact, count, drawChart, duration, element, perSecond, setText, utc, words,
} from "./widgets.js";
import { adopt, changed, expiry, history, memberName, renderGroup, versions, withEnd } from "./group.js";

const POLL_MS = 2000;
const TIMEOUT_MS = 15000;
const PROBLEMS_SHOWN = 3;

const $ = (selector) => document.querySelector(selector);

// Requests

let token = sessionStorage.getItem("keylane-token");

async function request(route, body) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const options = { headers, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) };
  if (body) {
    Object.assign(options, { method: "POST", body: JSON.stringify(body) });
    headers["Content-Type"] = "application/json";
  }
  const response = await fetch(route, options);
  const reply = response.status === 204 ? {} : await response.json().catch(() => null);
  if (response.ok && reply) return reply;
  const error = new Error(reply?.error ?? `HTTP ${response.status}`);
  throw Object.assign(error, { status: response.status, code: reply?.code });
}

// State

let status = null;
let samples = [];
/** The start cursor of each page of blocked keys, up to and including the next page. */
const cursors = [null];
/** The id of the cause whose blocked keys are listed, or null for all. */
let cause = null;

/** Whether there may be a dead-letter sink. A plain consumer's status does not report that. */
const hasSink = () => status.dead_letters !== false;

/** With a state topic, the page shows and changes the whole group. */
const isGroup = () => status?.members != null;
/** Sends a request that only this member of the group can serve. */
const requestOf = (member, route, body) => (isGroup() ? request("group/call", { member, route, body }) : request(route, body));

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

const number = (label, value, format = count) => ({ label, kind: "number", text: (it) => format(value(it)) });
const button = (text, act) => ({ label: "", kind: "action", text, act });
const keyName = (entry) => entry.key ?? "(no key)";
const tenantName = (entry) => entry.tenant || "(no tenant)";
const keyColumn = { label: "Key", kind: "key", title: keyName, text: (it) => (isGroup() ? withEnd(keyName(it), it.key_hex) : keyName(it)) };
const ownerColumn = { label: "Owner", kind: "name", text: (it) => memberName(it.member), tone: (it) => it.member == null && "bad", shown: isGroup };
const STATE_TONES = { backing_off: "warn", dead_lettering: "bad", running: "" };

const blockedTable = new Table($("#blocked"), (it) => `${it.queue} ${it.key_hex ?? it.offset}`, [
  keyColumn,
  { label: "Tenant", kind: "name", text: (it) => it.tenant || NONE, shown: () => !$("#tenants").hidden },
  { label: "Message", kind: "name", text: (it) => `${it.queue} @ ${it.offset}` },
  ownerColumn,
  { label: "State", text: (it) => words(it.state), tone: (it) => STATE_TONES[it.state] ?? "plain" },
  number("For", (it) => it.age, duration),
  number("Waiting", (it) => it.waiting),
  number("Attempts", (it) => it.attempts),
  { label: "Last error", kind: "wide", text: (it) => it.error },
  button(() => "Actions", actOnKey),
], () => loadBlocked().catch(showFailure));

const causeTable = new Table($("#causes"), (it) => it.id, [
  { label: "Such as", kind: "key", text: keyName },
  { label: "Tenant", kind: "name", text: (it) => (it.tenant == null ? "Several" : tenantName(it)), shown: () => status.has_tenants },
  { label: "State", text: (it) => (it.tenant_state ? `Tenant ${it.tenant_state}` : words(it.state)), tone: (it) => (it.tenant_state === "failing" ? "bad" : STATE_TONES[it.state] ?? "plain") },
  number("Keys", (it) => it.keys),
  number("Waiting", (it) => it.waiting),
  { label: "Last error", kind: "wide", text: (it) => it.error },
  button((it) => (it.id === cause ? "Show all" : "Show keys"), selectCause),
], render);

function selectCause({ id }) {
  cause = id === cause ? null : id;
  blockedTable.page = 0;
  renderCauses();
  loadBlocked().catch(showFailure);
}

function renderCauses() {
  const causes = status.blocked_by;
  if (!causes.some((it) => it.id === cause)) cause = null;
  // Hide the causes if each has only one key, because they would repeat the list of keys.
  $("#causes").hidden = cause == null && causes.every((it) => it.keys === 1);
  setText($("#causes .count"), count(causes.length));
  setText($("#blocked .count"), cause && "of the selected cause");
  causeTable.showAll(causes, "");
}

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
  keyColumn,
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

function ruleTarget(rule) {
  const field = ["key", "tenant", "key_hex", "tenant_hex"].find((field) => rule[field] != null) ?? "key";
  return `${field.replace("_hex", " (hex)")} ${rule[field] ?? "(hidden)"}${rule.topic ? ` in ${rule.topic}` : ""}`;
}

function ruleEffect({ action, rate, concurrency, weight, until }) {
  const name = words(action).replace(" ", "-");
  const limits = [rate && `${rate.per_second}/s`, concurrency && `${concurrency} calls`, weight && `weight ${weight}`];
  if (limits.some(Boolean)) return `${name} to ${limits.filter(Boolean).join(", ")}`;
  if (until?.offsets) {
    const { [AS_OF]: last, ...ends } = until.offsets;
    const before = last == null ? "" : ` before ${utc(last + 1)}`;
    return `${name} messages${before} below the given offsets of ${Object.keys(ends).length} partitions`;
  }
  return until ? `${name} messages before ${utc(until.timestamp_ms)}` : name;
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

const byName = new Intl.Collator("en", { numeric: true });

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
  const rate = (limit) => (limit ? `${limit.per_second}/s` : "None");
  const size = (bytes) => (bytes < 2 ** 20 ? `${count(bytes / 1024)} KiB` : `${compact(bytes / 2 ** 20)} MiB`);
  setText($("#breaker"), words(breaker.state) + (breaker.openings ? ` · openings: ${count(breaker.openings)}` : ""));
  $("#breaker").className = breaker.state === "closed" ? "" : "bad";
  setText($("#running"), count(gauges.running));
  setText($("#concurrency"), limits.concurrency == null ? "None" : count(limits.concurrency));
  setText($("#rate-limit"), rate(limits.rate_limit));
  setText($("#key-rate-limit"), rate(limits.key_rate_limit));
  setText($("#in-flight"), `${count(gauges.in_flight)} messages · ${size(gauges.in_flight_bytes)}`);
}

function render() {
  if (!status) return;
  renderHeader();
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

let blockedRequests = 0;

async function loadBlockedOfGroup(turn) {
  const [skip, contains] = [blockedTable.page * PAGE_ROWS, $("#blocked input").value];
  const query = { skip, limit: PAGE_ROWS, cached: true, ...(contains && { contains }), ...(cause && { cause }) };
  const { keys, total, is_complete: isComplete } = await request(`group/blocked?${new URLSearchParams(query)}`);
  if (turn !== blockedRequests) return;
  if (keys.length === 0 && skip > 0) {
    blockedTable.page = 0;
    return loadBlocked();
  }
  const more = isComplete ? "" : " or more; search to find the others";
  const emptyText = !isComplete ? "A member did not respond." : contains ? "No blocked key has this part." : "No key is blocked.";
  blockedTable.show(keys, emptyText, `${count(skip + 1)}–${count(skip + keys.length)} of ${count(total)}${more}`, skip + PAGE_ROWS < total);
}

/** Requests one row more than a page, to learn whether there is a next one. */
async function loadBlocked() {
  const turn = ++blockedRequests;
  if (isGroup()) return loadBlockedOfGroup(turn);
  blockedTable.page = Math.max(0, Math.min(blockedTable.page, cursors.length - 1));
  const [page, key] = [blockedTable.page, $("#blocked input").value];
  const query = { limit: PAGE_ROWS + 1, cached: true, ...cursors[page], ...(key && { key }), ...(cause && { cause }) };
  const found = await request(`blocked?${new URLSearchParams(query)}`);
  if (turn !== blockedRequests) return;
  if (found.length === 0 && page > 0) {
    blockedTable.page = 0;
    return loadBlocked();
  }
  const [entries, hasNext] = [found.slice(0, PAGE_ROWS), found.length > PAGE_ROWS];
  cursors.length = page + 1;
  if (hasNext) cursors.push({ after_queue: entries.at(-1).queue, after_offset: entries.at(-1).offset });
  const emptyText = key ? "This key is not blocked on this member." : "No key is blocked.";
  blockedTable.show(entries, emptyText, `Page ${count(page + 1)}, by partition and offset`, hasNext);
}

async function refresh() {
  try {
    let next = await request(isGroup() ? "group?cached=true" : "status?cached=true");
    if (next.state_topic && !next.members) next = await request("group?cached=true");
    record(next);
    status = next;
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
  setTimeout(poll, POLL_MS);
}

// Actions. A choice has a `label`, a `verb` for the button, a `consequence`, and `run`, which sends it.

let toastTimer;

function toast(text) {
  setText($("#toast"), text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => setText($("#toast"), ""), 10000);
}

/** A disabled fieldset is left out of the form's validation. */
function showFields(selector, isShown) {
  $(selector).hidden = $(selector).disabled = !isShown;
}

function openDialog({ title, subject, detail, asksTarget, choices }) {
  const [dialog, select, confirm] = [$("#dialog"), $("#action"), $("#confirm")];
  setText($("#dialog-title"), title);
  setText($("#subject"), subject);
  setText($("#detail"), detail);
  select.replaceChildren(...choices.map((choice) => element("option", "", choice.label)));
  showFields("#target-fields", asksTarget);
  $("#reason").value = $("#expires").value = "";
  showFields("#action-fields", choices.length > 1);
  select.onchange = () => {
    const choice = choices[select.selectedIndex];
    showFields("#rate-fields", choice.asksRate);
    showFields("#until-fields", choice.asksUntil);
    showFields("#note-fields", choice.asksNote && isGroup());
    setText($("#consequence"), choice.consequence);
    setText($("#scope"), choice.scope);
    setText(confirm, choice.verb);
    confirm.className = choice.drops ? "primary bad" : "primary";
    $("#refusal").hidden = true;
  };
  select.onchange();
  $("#dialog form").onsubmit = (event) => {
    event.preventDefault();
    if (confirm.ariaDisabled !== "true") submit(choices[select.selectedIndex]);
  };
  dialog.showModal();
  $(asksTarget ? "#target-name" : choices.length > 1 ? "#action" : "#cancel").focus();
}

async function submit(choice) {
  $("#confirm").ariaDisabled = true;
  try {
    toast(await choice.run());
    $("#dialog").close();
  } catch (error) {
    const advice = { running: " A rule takes effect when the call ends." }[error.code] ?? "";
    const isRefused = error.code && error.code !== "timeout";
    const text = isRefused ? `Refused: ${error.message}.${advice}` : `No response (${error.message}). The change may have been applied.`;
    setText($("#refusal"), text);
    $("#refusal").hidden = false;
    if (!$("#dialog").open) toast(text);
  }
  $("#confirm").ariaDisabled = false;
  await refresh();
}

/** Returns the reason and expiry that the state topic stores with a change. */
const note = () => (isGroup() ? { reason: $("#reason").value || null, expires_in: Number($("#expires").value) || null } : {});

function ruleScope() {
  if (isGroup()) return "This changes every member of the group, and survives their restarts.";
  const reach = status.rules_file ? "this member and those that share its rules file" : "only this member";
  return `This changes ${reach}. The command “keylane rules” changes the whole group.`;
}

/** The entry among a rule's offsets that holds the latest timestamp that the rule covers. */
const AS_OF = "(as_of_ms)/0";

/** Returns a rule's bound. "Now" includes the end offsets, because later messages may have older timestamps. */
async function ruleEnd(seconds) {
  // Use the member's clock, which is likely closer to the producers' clocks than the browser's.
  const { time_ms, partitions } = await request("status");
  if (seconds > 0) return { timestamp_ms: time_ms + 1 + seconds * 1000 };
  const known = [...(isGroup() ? status.partitions : []), ...partitions].filter(({ end }) => end != null);
  if (known.length === 0) throw new Error("No partition's end is known yet.");
  return { offsets: { ...Object.fromEntries(known.map(({ queue, end }) => [queue, end])), [AS_OF]: time_ms } };
}

function ruleChoices(target) {
  const choice = (action, label, verb, consequence, more) => ({
    label, verb, consequence, scope: ruleScope(), asksNote: true, ...more,
    async run() {
      const rule = { ...(target ?? { [$("#target-kind").value]: $("#target-name").value }), action };
      if (this.asksRate) rule.rate = { per_second: $("#rate").valueAsNumber };
      if (this.asksUntil) rule.until = await ruleEnd(Number($("#until").value));
      const { matches, warnings } = await request("rules/check", rule);
      const { durable, why } = await request("rules/add", { ...rule, ...note() });
      const added = durable ? `Rule added to the ${isGroup() ? "state topic" : "rules file"}.` : `Rule added until this member restarts: ${why}.`;
      const unmatched = matches === 0 && !isGroup() && "It matches no unfinished message on this member.";
      return [added, unmatched, ...warnings.map((warning) => `Warning: ${warning}.`)].filter(Boolean).join(" ");
    },
  });
  const covers = "including those not yet fetched";
  return [
    choice("pause", "Pause all its messages", "Pause", "Messages wait until the rule is removed. Nothing is lost."),
    choice("limit", "Limit its rate", "Limit", "Messages are delivered more slowly. Nothing is lost.", { asksRate: true }),
    hasSink() && choice("dead_letter", "Dead-letter all its messages", "Dead-letter all",
      `Messages go to the dead-letter topic in order, ${covers}. They can be redriven.`, { asksUntil: true, drops: true }),
    choice("skip", "Skip all its messages", "Skip all",
      `Messages are dropped, ${covers}. This cannot be undone.`, { asksUntil: true, drops: true }),
  ].filter(Boolean);
}

/** Asks for the rule's key or tenant. */
function confirmRule(kind) {
  $("#target-kind").value = kind;
  $("#target-name").value = "";
  openDialog({ title: "Add a rule", asksTarget: true, choices: ruleChoices() });
}

/** The displayed name of a key or tenant is exact only if it is short text. The API refuses look-alikes. */
function exactTarget(entry, kind) {
  const [name, hex] = [entry[kind], entry[`${kind}_hex`]];
  const bytes = Array.from(new TextEncoder().encode(name ?? ""), (byte) => byte.toString(16).padStart(2, "0"));
  const isLookAlike = /\\[xu]|…|^\((hidden|no key)\)$/.test(name);
  return bytes.join("") === hex && !isLookAlike ? { [kind]: name ?? "" } : { [`${kind}_hex`]: hex };
}

function actOnName(entry, kind, title, subject) {
  if (entry[`${kind}_hex`] == null) return confirmRule(kind);
  openDialog({ title, subject, detail: entry.error, choices: ruleChoices(exactTarget(entry, kind)) });
}

function actOnKey(entry) {
  const { queue, offset } = entry;
  const choice = (action, verb, consequence, drops) => ({
    label: `${verb} the blocking message`, verb, consequence, drops,
    run: () => requestOf(entry.member, "unblock", { queue, offset, action }).then(() => `${verb}: ${queue} @ ${offset}.`),
  });
  const message = `The message at ${queue} @ ${offset}`;
  const single = isGroup() && entry.member == null ? [] : [
    choice("retry", "Retry", `${message} is attempted again now.`),
    hasSink() && choice("dead_letter", "Dead-letter", `${message} goes to the dead-letter topic, and its key continues.`, true),
    choice("skip", "Skip", `${message} is dropped, and its key continues. This cannot be undone.`, true),
  ];
  const rules = entry.key_hex == null ? [] : ruleChoices(exactTarget(entry, "key"));
  const choices = (entry.state === "backing_off" ? [...single, ...rules] : [...rules, ...single]).filter(Boolean);
  if (choices.length === 0) return confirmRule("key");
  openDialog({ title: "Blocked key", subject: keyName(entry), detail: entry.error, choices });
}

function confirmRemoval(rule) {
  const run = () => request("rules/remove", { id: rule.id }).then(() => "Rule removed.");
  const consequence = "The messages that it still covers are delivered normally.";
  const choices = [{ verb: "Remove", consequence, scope: isGroup() && !rule.stored_in ? "This changes the rules file of this member." : ruleScope(), run }];
  openDialog({ title: "Remove this rule?", subject: ruleTarget(rule), detail: ruleEffect(rule), choices });
}

function confirmPause(isPaused, queue) {
  const [verb, what] = [isPaused ? "Resume" : "Pause", queue ? "partition" : isGroup() ? "group" : "member"];
  const run = () => request(verb.toLowerCase(), { queue, ...note() })
    .then(({ warnings = [] }) => [`${verb}d ${queue ?? `this ${what}`}.`, ...warnings.map((it) => `Warning: ${it}.`)].join(" "));
  const consequence = isPaused ? "Its messages are delivered again." : "No further call starts. Nothing is lost.";
  const scope = isPaused ? "" : isGroup() ? ruleScope() : "The pause does not survive a restart, and does not move with a partition.";
  openDialog({ title: `${verb} this ${what}?`, subject: queue, choices: [{ verb, consequence, scope, asksNote: !isPaused, run }] });
}

function confirmRelease() {
  // Tenants' holds end on every member by themselves, but not a hold of all its messages.
  const others = (status.members ?? []).filter((it) => it.held_for != null && it.member.id !== status.member.id);
  const run = async () => {
    const replies = await Promise.all([request("release", {}), ...others.map((it) => requestOf(it.member.id, "release", {}))]);
    return isGroup() ? "Holds released." : `Holds released: ${replies[0].released}.`;
  };
  const consequence = "Calls start again at once, although the downstream service asked for a delay.";
  openDialog({ title: `Release all holds of this ${isGroup() ? "group" : "member"}?`, choices: [{ verb: "Release", consequence, run }] });
}

// Start

let searchTimer;
$("#blocked input").oninput = () => {
  clearTimeout(searchTimer);
  searchTimer = setTimeout(() => {
    blockedTable.page = 0;
    loadBlocked().catch(showFailure);
  }, 300);
};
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
  token = $("#token").value.trim();
  $("#token").value = "";
  // A token must be printable ASCII to fit in a header, so any other token is wrong.
  if (!/^[ -~]+$/.test(token)) return showFailure({ status: 401 });
  sessionStorage.setItem("keylane-token", token);
  refresh();
};
$("#add-rule").onclick = () => confirmRule("key");
$("#pause-member").onclick = () => confirmPause(status.paused);
$("#release").onclick = confirmRelease;
$("#cancel").onclick = () => $("#dialog").close();
addEventListener("resize", render);
poll();
