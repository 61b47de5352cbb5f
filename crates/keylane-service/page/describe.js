// Describes keys, rules and waits in words.

import { status } from "./api.js";
import { duration, utc, words } from "./widgets.js";

/** The entry among a rule's offsets that holds the latest timestamp that the rule covers. */
const AS_OF = "(as_of_ms)/0";

const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** The API cuts a long name, so this restores the whole name from its bytes where it can. */
function wholeName(shown, hex) {
  if (!hex) return shown;
  try {
    return utf8.decode(Uint8Array.from(hex.match(/../g), (pair) => parseInt(pair, 16)));
  } catch {
    return shown.endsWith(" bytes)") ? `${shown} hex …${hex.slice(-12)}` : shown;
  }
}

export const keyName = (entry) => wholeName(entry.key, entry.key_hex) ?? "(no key)";
export const tenantName = (entry) => wholeName(entry.tenant, entry.tenant_hex) || "(no tenant)";
export const rate = (limit) => (limit ? `${limit.per_second}/s` : "None");
export const expiry = (entry) => entry.expires_ms && `Until ${utc(entry.expires_ms)}`;

/** The time since a timestamp, by the member's clock. */
export const since = (timeMs) => duration(Math.max(1, (status.time_ms - timeMs) / 1000));

export function ruleTarget(rule) {
  const fields = ["key", "tenant", "key_hex", "tenant_hex"];
  const field = fields.find((name) => rule[name] != null) ?? "key";
  return `${field.replace("_hex", " (hex)")} ${rule[field] ?? "(hidden)"}`;
}

export function ruleEffect({ action, topic, rate, concurrency, weight, until }) {
  const name = words(action).replace(" ", "-");
  const where = topic ? ` in ${topic}` : "";
  const limits = [
    rate && `${rate.per_second}/s`,
    concurrency && `${concurrency} calls`,
    weight && `weight ${weight}`,
  ];
  if (limits.some(Boolean)) return `${name} to ${limits.filter(Boolean).join(", ")}`;
  if (until?.offsets) {
    const { [AS_OF]: last, ...ends } = until.offsets;
    const before = last == null ? "" : ` before ${utc(last + 1)}`;
    const below = `below the given offsets of ${Object.keys(ends).length} partitions`;
    return `${name} messages${where}${before} ${below}`;
  }
  return until ? `${name} messages${where} before ${utc(until.timestamp_ms)}` : name + where;
}

const endsIn = (timeMs) =>
  timeMs > status.time_ms ? `which ends in ${duration((timeMs - status.time_ms) / 1000)}` : "";

/** Describes the end of the last of these pauses. */
function pauseEnd(pauses, otherwise) {
  const ends = pauses.map((pause) => pause.expires_ms);
  return ends.length > 0 && ends.every(Boolean) ? endsIn(Math.max(...ends)) : otherwise;
}

function ruleEnd(entry, kind) {
  const name = wholeName(entry[kind], entry[`${kind}_hex`]);
  const names = (rule) => (rule[kind] ?? wholeName("", rule[`${kind}_hex`])) === name;
  const pauses = status.rules.filter((rule) => rule.action === "pause" && names(rule));
  return pauseEnd(pauses, "until it is removed");
}

function groupPauseEnd() {
  const pauses = (status.state_topic?.pauses ?? []).filter((pause) => pause.queue == null);
  return pauseEnd(pauses, "until it is resumed");
}

/** For each value of a blocked key's `waits_for`: its text, and an end that is not in the entry. */
const WAITS = {
  rule: ["Paused by a rule", (entry) => ruleEnd(entry, "key")],
  tenant_rule: ["Its tenant is paused by a rule", (entry) => ruleEnd(entry, "tenant")],
  pause: ["A pause of all messages", groupPauseEnd],
  hold: ["A hold"],
  breaker: ["A circuit breaker", () => "until a call succeeds"],
  requested_delay: ["The handler asked for a delay"],
  key_rate_limit: ["A wait for the key's rate limit"],
  crash_isolation: ["Crash isolation", () => "until the earlier messages have run"],
  backoff: ["A backoff"],
};

/** Names what a key, or the keys of a cause, wait for. Members of 0.2.0 do not report that. */
export const waitName = ({ waits_for: name }) => name && (WAITS[name]?.[0] ?? words(name));

export function waitText(entry) {
  const end = WAITS[entry.waits_for]?.[1]?.(entry) ?? endsIn(entry.wait_ends_ms);
  return [waitName(entry), end].filter(Boolean).join(", ");
}
