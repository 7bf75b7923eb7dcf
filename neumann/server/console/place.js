// Keeps the user's *place* in the URL's fragment, so that Back, a reload and a shared link return to it.
//
// A place is an object with the `view`, which names the tab, and the parameters of that view, all of them strings:
// #data?table=orders&page=2 is { view: "data", table: "orders", page: "2" }. A control calls `goTo`, and the view then
// shows what the place says. Anybody can write a link, so showing a place only reads. The token is never part of one.

const VIEWS = ["overview", "data", "changes"];

const outdatedViews = new Set(); // these load their content again when they are shown next

function currentPlace() {
  const [, name, parameters] = /^#?([^?]*)\??(.*)$/s.exec(location.hash);
  const view = VIEWS.includes(name) ? name : "overview";
  return { ...Object.fromEntries(new URLSearchParams(parameters)), view };
}

// Returns the URL of a place, without its empty parameters.
function linkTo({ view, ...parameters }) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
  return query.toString() ? `#${view}?${query}` : `#${view}`;
}

// Adds a place to the browser's history, without showing it. The link of its tab leads back to it.
function notePlace(place) {
  if (linkTo(place) !== linkTo(currentPlace())) history.pushState(null, "", linkTo(place));
  tabOf(place.view).href = linkTo(place);
}

function goTo(place) {
  notePlace(place);
  showPlace();
}

const tabOf = (view) => byId("tabs").children[VIEWS.indexOf(view)];

// Shows what the URL names. A view is told if its tab opens (`isNewView`), if that is at the place where the user has
// left it (`isResumed`), and if what it has loaded may be out of date (`isOutdated`).
function showPlace() {
  const place = currentPlace();
  const isNewView = byId(`${place.view}-view`).hidden;
  const isResumed = isNewView && tabOf(place.view).getAttribute("href") === linkTo(place);
  for (const view of VIEWS) {
    tabOf(view).setAttribute("aria-current", view === place.view);
    byId(`${view}-view`).hidden = view !== place.view || byId("main").hidden;
  }
  if (place.view !== "changes") cancelSummary();
  if (place.view !== "data") byId("detail").close();
  if (byId("main").hidden) return;

  tabOf(place.view).href = linkTo(place);
  if (document.activeElement.closest("main > [hidden]")) tabOf(place.view).focus(); // a link has led to another view

  const show = { overview: showOverview, data: showData, changes: showChanges }[place.view];
  show(place, { isNewView, isResumed, isOutdated: outdatedViews.delete(place.view) });
}

// --- loading again -------------------------------------------------------------------------------

// Tells whether a request has failed because the node, or the proxy before it, could not serve at that moment.
const isOutage = (error) => error instanceof TypeError || [502, 503, 504].includes(error.status);

// Has all views load again. Each element with the store's data stays dimmed until its new content has arrived.
function outdateAllViews() {
  for (const view of VIEWS) outdatedViews.add(view);
  for (const each of byId("main").querySelectorAll(".data")) each.classList.add("outdated");
}

// Loads the open view again if it is outdated. It is called after each poll that finds the cluster serving.
function renewPlace() {
  if (outdatedViews.has(currentPlace().view)) showPlace();
}

addEventListener("hashchange", showPlace);
