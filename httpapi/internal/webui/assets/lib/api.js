// The API client. Requests carry this tab's API token and have a timeout.

export const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));

export const token = {
  get: () => sessionStorage.getItem("token"),
  set: value => value ? sessionStorage.setItem("token", value) : sessionStorage.removeItem("token"),
};

// describeField names the invalid field of a request. The location of a syntax error is only an offset.
function describeField({loc = [], type, msg}) {
  const field = type === "json_invalid" ? "" : loc.slice(1).join(" ");
  return field ? `${field}: ${msg}` : msg;
}

// ApiError is an error response. Its message is the response's detail.
export class ApiError extends Error {
  constructor({status, headers}, body, path) {
    const detail = Array.isArray(body?.detail) ? body.detail.map(describeField).join("; ") : body?.detail;
    super(detail || `HTTP ${status} from ${path.split("?")[0]}`);
    this.status = status;
    this.body = body;
    this.index = headers.get("X-Kvctrl-Index");
    this.isFromReplica = headers.has("X-Kvctrl-Node");
  }
}

// NoResponseError means that a request has timed out or lost its connection.
export class NoResponseError extends Error {
  constructor() {
    super(`${location.host} is not responding`);
  }
}

// ProxyError means that a proxy has refused a request or redirected it, usually because its session has expired.
export class ProxyError extends Error {
  constructor() {
    super("A proxy did not pass the request on. Reload the page to log in again");
  }
}

// isFromProxy recognizes the ways in which proxies ask for a login: a redirect, a refusal, or the form itself.
function isFromProxy({type, status, ok, headers}) {
  if (headers.has("X-Kvctrl-Node")) return false;
  const isPage = ok && headers.get("Content-Type")?.startsWith("text/html");
  return type === "opaqueredirect" || status === 401 || status === 403 || isPage;
}

// request returns the response body, with the log index and the clock of the replica that responded. If the connection
// is lost, an idempotent request is retried once.
export function request(path, {method = "GET", body, timeoutMs = 8000, idempotent = method === "GET"} = {}) {
  const headers = {Accept: "application/json"};
  if (body !== undefined) headers["Content-Type"] = "application/json";
  // Proxies remove the Authorization header, or use it for their own credentials.
  if (token.get()) headers["X-LMCache-API-Key"] = token.get();
  const payload = body === undefined || body instanceof Blob ? body : JSON.stringify(body);
  const send = async () => {
    // A proxy may serve the UI below a prefix. A relative URL would inherit a user:password@, which fetch rejects.
    const response = await fetch(location.origin + location.pathname + path.slice(1),
      {method, headers, body: payload, cache: "no-store", redirect: "manual", signal: AbortSignal.timeout(timeoutMs)});
    if (isFromProxy(response)) throw new ProxyError();
    if (!response.ok) throw new ApiError(response, await response.json().catch(() => null), path);
    return {
      body: await response.json(),
      index: response.headers.get("X-Kvctrl-Index"),
      time: Date.parse(response.headers.get("Date")) || Date.now(),
    };
  };
  return send().catch(error => {
    if (!idempotent || !(error instanceof TypeError)) throw error;
    return send();
  }).catch(error => {
    throw error instanceof ApiError || error instanceof ProxyError ? error : new NoResponseError();
  });
}

// get returns the body of a GET request. It omits the query parameters whose value is null or undefined.
export async function get(path, params = {}) {
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => (value ?? null) !== null));
  return (await request(`${path}?${query}`.replace(/\?$/, ""))).body;
}

// getOptional is like get, but returns null after a 404.
export const getOptional = (path, params) => get(path, params).catch(error => {
  if (error.status === 404) return null;
  throw error;
});

// query returns the body of a POST request that changes nothing.
export const query = async (path, body) =>
  (await request(path, {method: "POST", body, timeoutMs: 60000, idempotent: true})).body;

// getPages gets up to maxPages pages of a list, which is in the given field of each response. It returns the items,
// whether there are more, and the other fields of the last response.
export async function getPages(path, field, {limit, maxPages, ...params}) {
  const items = [];
  for (let pages = 1; ; pages++) {
    const body = await get(path, {...params, limit, offset: items.length});
    items.push(...body[field]);
    const more = body.more ?? items.length < body.total;
    if (!more || pages >= maxPages) return {...body, items, more};
  }
}
