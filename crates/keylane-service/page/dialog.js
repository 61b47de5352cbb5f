// The dialog that confirms a change.
//
// A choice has a `label`, a `verb` for the button, a `consequence`, a `scope`, the `fields` that it
// asks for, and `run`, which sends it and returns a text for the toast. Its optional `check`
// returns warnings, which need a second confirmation.

import { isGroup } from "./api.js";
import { $, element, setText } from "./widgets.js";

const TOAST_MS = 10000;

let toastTimer;
/** The warnings that the operator has seen since the last input. */
let shownWarnings = "";
/** Counts the times that the dialog was opened or edited, which outdates a check in flight. */
let edits = 0;

function toast(text) {
  setText($("#toast"), text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => setText($("#toast"), ""), TOAST_MS);
}

export const warningText = (warnings = []) => warnings.map((text) => `Warning: ${text}.`).join(" ");

/** Returns the reason and expiry that the state topic stores with a change. */
export function note() {
  if (!isGroup()) return {};
  return { reason: $("#reason").value || null, expires_in: Number($("#expires").value) || null };
}

/** A disabled fieldset is left out of the form's validation. */
function showFields(name, isShown) {
  $(`#${name}-fields`).hidden = $(`#${name}-fields`).disabled = !isShown;
}

function showRefusal(text) {
  setText($("#refusal"), text);
  $("#refusal").hidden = !text;
}

function showChoice({ fields = [], consequence, scope, verb, drops }) {
  for (const name of ["rate", "until", "limit"]) showFields(name, fields.includes(name));
  showFields("note", fields.includes("note") && isGroup());
  $("#limit-value").disabled = $("#limit-mode").value !== "value";
  setText($("#consequence"), consequence);
  setText($("#scope"), scope);
  setText($("#confirm"), verb);
  $("#confirm").className = drops ? "primary bad" : "primary";
  shownWarnings = "";
  edits++;
  showRefusal("");
}

/** With a `targetKind`, the dialog asks for the name of a key or a tenant. */
export function openDialog({ title, subject, detail, targetKind, choices }) {
  const form = $("#dialog form");
  const chosen = () => choices[$("#action").selectedIndex];
  form.reset();
  setText($("#dialog-title"), title);
  setText($("#subject"), subject);
  setText($("#detail"), detail);
  $("#action").replaceChildren(...choices.map((choice) => element("option", "", choice.label)));
  if (targetKind) $("#target-kind").value = targetKind;
  showFields("target", Boolean(targetKind));
  showFields("action", choices.length > 1);
  showChoice(chosen());
  form.oninput = () => showChoice(chosen());
  form.onsubmit = (event) => {
    event.preventDefault();
    if ($("#confirm").ariaDisabled !== "true") submit(chosen());
  };
  $("#dialog").showModal();
  $(targetKind ? "#target-name" : choices.length > 1 ? "#action" : "#cancel").focus();
}

/** Returns whether the choice may run. If it has new warnings, this shows them instead. */
async function passesCheck(choice) {
  const editsBefore = edits;
  const warnings = warningText(await choice.check?.());
  if (edits !== editsBefore || !$("#dialog").open) return false;
  if (!warnings || warnings === shownWarnings) return true;
  shownWarnings = warnings;
  showRefusal(`Nothing has changed yet. ${warnings}`);
  setText($("#confirm"), `${choice.verb} anyway`);
  return false;
}

/** Afterwards, the document gets the event `submitted`. */
async function submit(choice) {
  $("#confirm").ariaDisabled = true;
  try {
    if (await passesCheck(choice)) {
      toast(await choice.run());
      $("#dialog").close();
    }
  } catch (error) {
    const advice = error.code === "running" ? " A rule takes effect when the call ends." : "";
    const text = error.code && error.code !== "timeout"
      ? `Refused: ${error.message}.${advice}`
      : `No response (${error.message}). The change may have been applied.`;
    showRefusal(text);
    if (!$("#dialog").open) toast(text);
  }
  $("#confirm").ariaDisabled = false;
  document.dispatchEvent(new Event("submitted"));
}

$("#cancel").onclick = () => $("#dialog").close();
