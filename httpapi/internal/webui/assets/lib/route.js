// Keeps the current view and its parameters in the URL's fragment: #/servers/mp-1 or #/servers?q=gpu&sort=-l1.
// A fragment works behind any path prefix, and cannot collide with a route of the API.

// API paths are relative, so a path prefix must end in a slash.
if (!location.pathname.endsWith("/")) history.replaceState(null, "", location.pathname + "/" + location.hash);

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

function parse() {
  const [, name = "", id, query] = /^#?(?:\/([^/?]*)(?:\/([^?]+))?\/?)?\??(.*)$/s.exec(location.hash);
  return {name, id: id && decode(id), params: Object.fromEntries(new URLSearchParams(query))};
}

// route has the name of the current view, the ID of a detail page, and the parameters.
export let route = parse();

// href returns the link to a view. It omits empty parameters.
export function href(name, id, params = {}) {
  const query = String(new URLSearchParams(Object.entries(params).filter(([, value]) => value)));
  return `#/${name}${id ? "/" + encodeURIComponent(id) : ""}${query && "?" + query}`;
}

// hrefWith returns the link to the current view with some parameters changed.
export const hrefWith = changes => href(route.name, route.id, {...route.params, ...changes});

let listener = () => {};

// onNavigate sets the function that is called after the route has changed.
export function onNavigate(f) {
  listener = f;
}

// Each entry of the browser's history gets an ID, under which its scroll position is kept.
const scrollPositions = new Map();
let entry;

function enter() {
  entry = history.state?.entry ?? Math.random();
  history.replaceState({entry}, "");
}

function update() {
  const previous = route;
  route = parse();
  listener({pathChanged: route.name !== previous.name || route.id !== previous.id});
}

// setParams changes parameters of the current view. With replace, the back button skips the previous state.
export function setParams(changes, {replace = false} = {}) {
  if (replace) {
    scrollPositions.delete(entry);
    history.replaceState(history.state, "", hrefWith(changes));
    update();
  } else {
    location.hash = hrefWith(changes);
  }
}

// restoreScroll returns to the position at which the user left this history entry. A new view starts at the top.
export function restoreScroll(pathChanged) {
  const position = scrollPositions.get(entry) ?? (pathChanged ? 0 : null);
  if (position !== null) scrollTo(0, position);
}

history.scrollRestoration = "manual";
enter();
addEventListener("hashchange", () => {
  scrollPositions.set(entry, scrollY);
  enter();
  update();
});
