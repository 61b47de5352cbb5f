// The blocked keys and their causes. The member searches and pages the keys.

import { actOnKey } from "./actions.js";
import { isGroup, request, status } from "./api.js";
import { keyName, since, tenantName, waitName, waitText } from "./describe.js";
import { oldReport, ownerColumn } from "./group.js";
import {
  $, NONE, PAGE_ROWS, Table, button, count, duration, number, setText, words,
} from "./widgets.js";

const SEARCH_DELAY_MS = 300;
const STATE_TONES = { backing_off: "warn", dead_lettering: "bad", running: "" };

/** The start cursor of each page of blocked keys, up to and including the next page. */
const cursors = [null];
/** The id of the cause whose blocked keys are listed, or null for all. */
let cause = null;
/** Counts the requests for keys, so that only the latest response is shown. */
let requests = 0;
let searchTimer;

const stateTone = ({ state }) => STATE_TONES[state] ?? "plain";

/** A backoff is left out, because the state already says so. */
function reason(entry, describeWait) {
  const wait = entry.waits_for !== "backoff" && describeWait(entry);
  return [wait, entry.error].filter(Boolean).join(" · ");
}

const keyTable = new Table($("#blocked"), (key) => `${key.queue} ${key.key_hex ?? key.offset}`, [
  { label: "Key", kind: "key", text: keyName },
  {
    label: "Tenant",
    kind: "name",
    text: (key) => key.tenant || NONE,
    shown: () => !$("#tenants").hidden,
  },
  { label: "Message", kind: "name", text: (key) => `${key.queue} @ ${key.offset}` },
  { ...ownerColumn, note: null },
  { label: "State", text: (key) => words(key.state), note: oldReport, tone: stateTone },
  number("For", (key) => key.age, duration),
  number("Message age", (key) => key.timestamp_ms, (time) => (time == null ? NONE : since(time))),
  number("Waiting", (key) => key.waiting),
  number("Attempts", (key) => key.attempts),
  { label: "Cause or last error", kind: "wide", text: (key) => reason(key, waitText) },
  button(() => "Actions", actOnKey),
], reload);

const causeTable = new Table($("#causes"), (row) => row.id, [
  { label: "Such as", kind: "key", text: keyName },
  {
    label: "Tenant",
    kind: "name",
    text: (row) => (row.tenant == null ? "Several" : tenantName(row)),
    shown: () => status.has_tenants,
  },
  {
    label: "State",
    text: (row) => (row.tenant_state ? `Tenant ${row.tenant_state}` : words(row.state)),
    tone: (row) => (row.tenant_state === "failing" ? "bad" : stateTone(row)),
  },
  number("Keys", (row) => row.keys),
  number("Waiting", (row) => row.waiting),
  { label: "Cause or last error", kind: "wide", text: (row) => reason(row, waitName) },
  button((row) => (row.id === cause ? "Show all" : "Show keys"), selectCause),
], renderCauses);

function selectCause({ id }) {
  cause = id === cause ? null : id;
  keyTable.page = 0;
  renderCauses();
  reload();
}

export function renderCauses() {
  const causes = status.blocked_by;
  if (!causes.some(({ id }) => id === cause)) cause = null;
  // Hide the causes if each has only one key, because they would repeat the list of keys.
  $("#causes").hidden = cause == null && causes.every(({ keys }) => keys === 1);
  setText($("#causes .count"), count(causes.length));
  setText($("#blocked .count"), cause && "of the selected cause");
  causeTable.showAll(causes, "");
}

// Each of the two searches returns the keys of a page, and what the pager needs.

async function searchGroup(filters, page) {
  const skip = page * PAGE_ROWS;
  const query = new URLSearchParams({ ...filters, skip, limit: PAGE_ROWS });
  const { keys, total, is_complete: isComplete } = await request(`group/blocked?${query}`);
  const more = isComplete ? "" : " or more; search to find the others";
  const range = `${count(skip + 1)}–${count(skip + keys.length)} of ${count(total)}${more}`;
  return { keys, range, hasNext: skip + PAGE_ROWS < total, isComplete };
}

/** Requests one row more than a page, to learn whether there is a next one. */
async function searchMember(filters, page) {
  const query = new URLSearchParams({ ...filters, ...cursors[page], limit: PAGE_ROWS + 1 });
  const found = await request(`blocked?${query}`);
  const keys = found.slice(0, PAGE_ROWS);
  const hasNext = found.length > PAGE_ROWS;
  const next = hasNext && { after_queue: keys.at(-1).queue, after_offset: keys.at(-1).offset };
  const range = `Page ${count(page + 1)}, by partition and offset`;
  return { keys, range, hasNext, isComplete: true, next };
}

export async function loadBlocked() {
  const own = ++requests;
  if (!isGroup()) keyTable.page = Math.max(0, Math.min(keyTable.page, cursors.length - 1));
  const { page } = keyTable;
  const contains = $("#blocked input").value;
  const filters = { cached: true, ...(contains && { contains }), ...(cause && { cause }) };
  const found = await (isGroup() ? searchGroup : searchMember)(filters, page);
  if (own !== requests) return;
  if (found.keys.length === 0 && page > 0) {
    keyTable.page = 0;
    return loadBlocked();
  }
  if (!isGroup()) cursors.splice(page + 1, Infinity, ...(found.next ? [found.next] : []));
  const noKey = contains ? "No blocked key has this part." : "No key is blocked.";
  const emptyText = found.isComplete ? noKey : "A member did not respond.";
  keyTable.show(found.keys, emptyText, found.range, found.hasNext);
}

/** If the request fails, the document gets the event `failed`. */
function reload() {
  loadBlocked().catch((detail) => document.dispatchEvent(new CustomEvent("failed", { detail })));
}

$("#blocked input").oninput = () => {
  clearTimeout(searchTimer);
  searchTimer = setTimeout(() => {
    keyTable.page = 0;
    reload();
  }, SEARCH_DELAY_MS);
};
