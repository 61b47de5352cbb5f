// The changes that the page offers, as choices of the dialog.

import { hasSink, isGroup, request, requestOf, status } from "./api.js";
import { keyName, ruleEffect, ruleTarget, waitText } from "./describe.js";
import { note, openDialog, warningText } from "./dialog.js";
import { $ } from "./widgets.js";

const sentences = (...parts) => parts.filter(Boolean).join(" ");
const store = () => (isGroup() ? "state topic" : "rules file");

/** Whether a restart ends a new rule or limit. A rules file that has an error is not written. */
const isVolatile = () => !isGroup() && (!status.rules_file || status.rules_file.error != null);

/** Says which members a rule or a limit reaches, and whether it survives their restarts. */
function storedScope(command) {
  if (isGroup()) return "This changes every member of the group, and survives their restarts.";
  const lack = status.rules_file ? "Its rules file has an error" : "It has no rules file";
  const reach = isVolatile()
    ? `This changes only this member. ${lack}, so a restart ends the change.`
    : "This changes this member and those that share its rules file, and survives a restart.";
  return `${reach} The command “keylane ${command}” changes the whole group.`;
}

// Rules

/** Returns a rule's bound, with warnings about the messages that it may miss. */
async function ruleBound(seconds) {
  if (seconds === 0) return request("rules/until-now");
  // Use the member's clock, which is likely closer to the producers' clocks than the browser's.
  const { time_ms: now } = await request("status");
  return { until: { timestamp_ms: now + 1 + seconds * 1000 }, warnings: [] };
}

/** Without a `target`, the rule applies to the name that is entered in the dialog. */
function ruleChoice(target, action, { fields = [], ...texts }) {
  let rule;
  let matches;
  async function check() {
    rule = { ...(target ?? { [$("#target-kind").value]: $("#target-name").value }), action };
    if (fields.includes("rate")) rule.rate = { per_second: $("#rate").valueAsNumber };
    const bound = fields.includes("until") ? await ruleBound(Number($("#until").value)) : null;
    if (bound) rule.until = bound.until;
    const checked = await request("rules/check", rule);
    matches = checked.matches;
    return [...checked.warnings, ...(bound?.warnings ?? [])];
  }
  async function run() {
    const { durable, why } = await request("rules/add", { ...rule, ...note() });
    return sentences(
      durable ? `Rule added to the ${store()}.` : `Rule added until this member restarts: ${why}.`,
      matches === 0 && !isGroup() && "It matches no unfinished message on this member.",
    );
  }
  return { ...texts, fields: [...fields, "note"], scope: storedScope("rules"), check, run };
}

function ruleChoices(target) {
  const otherEnd = isGroup() ? " or expires" : isVolatile() ? " or this member restarts" : "";
  const covers = "including those not yet fetched";
  return [
    ruleChoice(target, "pause", {
      label: "Pause all its messages",
      verb: "Pause",
      consequence: `Messages wait until the rule is removed${otherEnd}. Nothing is lost.`,
    }),
    ruleChoice(target, "limit", {
      label: "Limit its rate",
      verb: "Limit",
      consequence: "Messages are delivered more slowly. Nothing is lost.",
      fields: ["rate"],
    }),
    hasSink() && ruleChoice(target, "dead_letter", {
      label: "Dead-letter all its messages",
      verb: "Dead-letter all",
      consequence:
        `Messages go to the dead-letter topic in order, ${covers}. They can be redriven.`,
      fields: ["until"],
      drops: true,
    }),
    ruleChoice(target, "skip", {
      label: "Skip all its messages",
      verb: "Skip all",
      consequence: `Messages are dropped, ${covers}. This cannot be undone.`,
      fields: ["until"],
      drops: true,
    }),
  ].filter(Boolean);
}

/** Asks for the rule's key or tenant. */
export function confirmRule(targetKind) {
  openDialog({ title: "Add a rule", targetKind, choices: ruleChoices() });
}

/** The API's name of a key or tenant is exact only if it is short text. It refuses look-alikes. */
function exactTarget(entry, kind) {
  const name = entry[kind] ?? "";
  const hex = entry[`${kind}_hex`];
  const toHex = (byte) => byte.toString(16).padStart(2, "0");
  const isExact = Array.from(new TextEncoder().encode(name), toHex).join("") === hex;
  const isLookAlike = /\\[xu]|…|^\((hidden|no key)\)$/.test(name);
  return isExact && !isLookAlike ? { [kind]: name } : { [`${kind}_hex`]: hex };
}

export function actOnName(entry, kind, title, subject) {
  if (entry[`${kind}_hex`] == null) return confirmRule(kind);
  const choices = ruleChoices(exactTarget(entry, kind));
  openDialog({ title, subject, detail: entry.error, choices });
}

export function confirmRemoval(rule) {
  const isOfFile = isGroup() && !rule.stored_in;
  const ofStore = isOfFile ? "This changes the rules file of this member." : storedScope("rules");
  const choice = {
    verb: "Remove",
    consequence: "The messages that it still covers are delivered normally.",
    scope: rule.durable ? ofStore : "This changes only this member.",
    run: () => request("rules/remove", { id: rule.id }).then(() => "Rule removed."),
  };
  const subject = ruleTarget(rule);
  openDialog({ title: "Remove this rule?", subject, detail: ruleEffect(rule), choices: [choice] });
}

// Blocked keys

function messageChoices({ member, queue, offset }) {
  const choice = (action, verb, effect, drops) => ({
    label: `${verb} the blocking message`,
    verb,
    consequence: `The message at ${queue} @ ${offset} ${effect}`,
    drops,
    async run() {
      const { warnings } = await requestOf(member, "unblock", { queue, offset, action });
      return warningText(warnings) || `${verb}: ${queue} @ ${offset}.`;
    },
  });
  const continues = "and its key continues.";
  return [
    choice("retry", "Retry", "is attempted again now, unless a pause, hold or limit prevents it."),
    hasSink() &&
      choice("dead_letter", "Dead-letter", `goes to the dead-letter topic, ${continues}`, true),
    choice("skip", "Skip", `is dropped, ${continues} This cannot be undone.`, true),
  ].filter(Boolean);
}

export function actOnKey(entry) {
  const single = isGroup() && entry.member == null ? [] : messageChoices(entry);
  const rules = entry.key_hex == null ? [] : ruleChoices(exactTarget(entry, "key"));
  const choices = entry.state === "backing_off" ? [...single, ...rules] : [...rules, ...single];
  if (choices.length === 0) return confirmRule("key");
  const detail = sentences(entry.waits_for && `${waitText(entry)}.`, entry.error);
  openDialog({ title: "Blocked key", subject: keyName(entry), detail, choices });
}

// Pauses and holds

export function confirmPause(isPaused, queue) {
  const verb = isPaused ? "Resume" : "Pause";
  const what = queue ? "partition" : isGroup() ? "group" : "member";
  async function run() {
    const { warnings } = await request(verb.toLowerCase(), { queue, ...note() });
    return sentences(`${verb}d ${queue ?? `this ${what}`}.`, warningText(warnings));
  }
  const ofMember = "The pause does not survive a restart, and does not move with a partition.";
  const texts = isPaused ? { consequence: "Its messages are delivered again." } : {
    consequence: "No further call starts. Nothing is lost.",
    scope: isGroup() ? storedScope("pause") : ofMember,
    fields: ["note"],
  };
  const choices = [{ verb, run, ...texts }];
  openDialog({ title: `${verb} this ${what}?`, subject: queue, choices });
}

export function confirmRelease() {
  // Tenants' holds end on every member by themselves, but not a hold of all its messages.
  const isHeld = ({ held_for, member }) => held_for != null && member.id !== status.member.id;
  const others = (status.members ?? []).filter(isHeld);
  async function run() {
    const ofOthers = others.map(({ member }) => requestOf(member.id, "release", {}));
    const [own] = await Promise.all([request("release", {}), ...ofOthers]);
    return isGroup() ? "Holds released." : `Holds released: ${own.released}.`;
  }
  const title = `Release all holds of this ${isGroup() ? "group" : "member"}?`;
  const consequence =
    "Calls start again at once, although the downstream service asked for a delay.";
  openDialog({ title, choices: [{ verb: "Release", consequence, run }] });
}

// Limits

function limitChoice(name, label, unit) {
  async function run() {
    const number = $("#limit-value").valueAsNumber;
    const value = name === "concurrency_limit" ? number : { per_second: number };
    const changes = {
      value: { [name]: value, ...note() },
      off: { [name]: null, ...note() },
      default: { [name]: "default" },
    };
    const mode = $("#limit-mode").value;
    const { durable } = await request("limit", changes[mode]);
    if (mode === "default") return "Limit reset.";
    return `Limit changed ${durable ? `in the ${store()}` : "until this member restarts"}.`;
  }
  const consequence = `This limits ${unit}. Messages wait for the limit, and nothing is lost.`;
  const scope = storedScope("limit");
  return { label, verb: "Change", consequence, scope, fields: ["limit", "note"], run };
}

export function confirmLimit() {
  const choices = [
    limitChoice("concurrency_limit", "Concurrency limit", "each member's concurrent calls"),
    limitChoice("rate_limit", "Rate limit", "each member's messages per second"),
    limitChoice("key_rate_limit", "Rate limit per key", "each key's messages per second"),
    isGroup() && limitChoice(
      "group_rate_limit",
      "Rate limit of the group",
      "the messages per second of all members together",
    ),
    isGroup() && status.has_tenants && limitChoice(
      "group_tenant_rate_limit",
      "Rate limit per tenant in the group",
      "each tenant's messages per second on all members together",
    ),
  ];
  openDialog({ title: "Change a limit", choices: choices.filter(Boolean) });
}
