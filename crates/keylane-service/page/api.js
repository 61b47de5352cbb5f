// Requests to the admin API, and the latest status that it has returned.

const TIMEOUT_MS = 15000;

export let token = sessionStorage.getItem("keylane-token");

export function setToken(value) {
  token = value;
  sessionStorage.setItem("keylane-token", value);
}

export let status = null;

export function setStatus(next) {
  status = next;
}

/** Whether there may be a dead-letter sink. A plain consumer's status does not report that. */
export const hasSink = () => status.dead_letters !== false;

/** With a state topic, the page shows and changes the whole group. */
export const isGroup = () => status?.members != null;

/** Sends a GET, or a POST if there is a body. */
export async function request(route, body) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const options = { headers, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) };
  if (body) {
    Object.assign(options, { method: "POST", body: JSON.stringify(body) });
    headers["Content-Type"] = "application/json";
  }
  const response = await fetch(route, options);
  if (response.status === 204) {
    return { durable: response.headers.get("Keylane-Durable") === "true" };
  }
  const reply = await response.json().catch(() => null);
  if (response.ok && reply) return reply;
  const error = new Error(reply?.error ?? `HTTP ${response.status}`);
  throw Object.assign(error, { status: response.status, code: reply?.code });
}

/** Sends a request that only this member of the group can serve. */
export const requestOf = (member, route, body) =>
  isGroup() ? request("group/call", { member, route, body }) : request(route, body);
