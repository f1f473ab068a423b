// The API client. Requests carry this tab's API token and have a timeout.

export const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));

export const token = {
  get: () => sessionStorage.getItem("token"),
  set: value => value ? sessionStorage.setItem("token", value) : sessionStorage.removeItem("token"),
};

// ApiError is an error response. Its message is the response's detail.
export class ApiError extends Error {
  constructor({status, headers}, body, path) {
    const describeField = field => `${(field.loc ?? []).slice(1).join(" ")}: ${field.msg}`;
    const detail = Array.isArray(body?.detail) ? body.detail.map(describeField).join("; ") : body?.detail;
    super(detail || `HTTP ${status} from ${path.split("?")[0]}`);
    this.status = status;
    this.body = body;
    this.index = headers.get("X-Kvctrl-Index");
  }
}

// request returns the response body, with the log index and the clock of the replica that responded. If the connection
// is lost, an idempotent request is retried once.
export function request(path, {method = "GET", body, timeoutMs = 8000, idempotent = method === "GET"} = {}) {
  const headers = {Accept: "application/json"};
  if (body !== undefined) headers["Content-Type"] = "application/json";
  if (token.get()) headers.Authorization = "Bearer " + token.get();
  const payload = body === undefined || body instanceof Blob ? body : JSON.stringify(body);
  const send = async () => {
    // The path is relative, because a proxy may serve the UI below a prefix.
    const response = await fetch("." + path,
      {method, headers, body: payload, cache: "no-store", signal: AbortSignal.timeout(timeoutMs)});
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
// whether there are more, and their total number if the endpoint reports it.
export async function getPages(path, field, {limit, maxPages, ...params}) {
  const items = [];
  for (let pages = 1; ; pages++) {
    const body = await get(path, {...params, limit, offset: items.length});
    items.push(...body[field]);
    const more = body.more ?? items.length < body.total;
    if (!more || pages >= maxPages) return {items, more, total: body.total};
  }
}
