// The console's entry point: polls the node once a second, and asks for a token when the node refuses.

const SILENCE_MAX_MS = 10_000;

let isPolling = false;
let needsToken = false; // polling stops until the user has entered one
let shownTimeline = ""; // the one from which the views have loaded their content, or "" during an outage

// --- polling -------------------------------------------------------------------------------------

function showFailure(verdict, reason) {
  showVerdict("silent", verdict, byId("main").hidden ? reason : `${reason}; the data below is out of date`);
}

// A frozen node keeps its connections open. The request is not aborted, so the page also works on a slow link.
function watchedRequest(path) {
  const timer = setTimeout(showFailure, SILENCE_MAX_MS, "NO RESPONSE", `no reply for ${duration(SILENCE_MAX_MS)}`);
  return request(path).finally(() => clearTimeout(timer));
}

// Throws if the token's role no longer allows what the page has loaded. Every role may read the status.
async function checkRole() {
  for (const path of roleChecks) {
    await watchedRequest(path).catch((error) => {
      if (error.status === 403) throw error; // the status reports an outage
    });
  }
}

async function refresh() {
  status = await watchedRequest("/admin/status?cached=true");
  if (document.hidden) return; // it was hidden during the request
  showStatus();
  const isServing = Boolean(status.members) && status.verdict !== "DOWN";
  // A restore can happen between two polls, or while this tab is in the background. During an outage, the views keep
  // what they have loaded, because they could not replace it.
  if (isServing && status.timeline !== shownTimeline) outdateAllViews();
  shownTimeline = isServing ? status.timeline : "";

  const wasHidden = byId("main").hidden;
  byId("main").hidden = byId("tabs").hidden = !status.members; // a node that has not joined knows only its reason
  if (wasHidden) showPlace();
  if (!byId("login").hidden) closeSignIn();
  if (isServing) renewPlace();

  const metrics = await watchedRequest("/metrics");
  const started = /^process_start_time_seconds .+$/m.exec(metrics)?.[0];
  setText(byId("version"), /^neumann_build_info\{.*version="(.+?)"/m.exec(metrics)?.[1] ?? "");
  if (!status.members) return;
  const gets = [...metrics.matchAll(/^neumann_get_seconds_count\{.*\} (.+)$/gm)];
  writes.show(status.commit_index, status.timeline);
  reads.show(
    gets.reduce((sum, [, number]) => sum + Number(number), 0),
    started,
  );
  showQueues(metrics);

  if (status.protection) probeDuringVisit();
  noticeBackup();
  noticeRepositoryChange();
  if (!isListing && performance.now() >= listingDue) refreshListing();
  if (listing) showBackups(); // its ages grow
  showRecovery();
}

async function poll() {
  if (needsToken || document.body.hidden) return; // a hidden body awaits its reload
  // A hidden tab does not poll, but its title and icon are still visible.
  if (document.hidden) showVerdict("stale", "NOT UPDATED", "this tab was in the background");
  if (isPolling || document.hidden) return;

  isPolling = true;
  try {
    await refresh();
    if (token) await checkRole();
  } catch (error) {
    if (error.status === 401 || (error.status === 403 && token)) {
      if (hasLoaded) forgetLoadedData();
      else openSignIn(token ? "the node has refused this token; enter another" : "needs a token");
    } else {
      if (isOutage(error)) shownTimeline = "";
      showFailure(isOutage(error) || !error.status ? "NO RESPONSE" : "REFUSED", error.message);
    }
  }
  byId("logout").hidden = !token || !byId("login").hidden;
  isPolling = false;
}

// --- signing in ----------------------------------------------------------------------------------

function openSignIn(reason) {
  needsToken = true;
  byId("login").hidden = false;
  byId("main").hidden = byId("tabs").hidden = true;
  showVerdict("", "SIGN IN", reason);
  byId("token").focus();
  byId("token").select(); // the next token replaces a refused one
}

// The form stays until the node has accepted the token, so that a wrong one keeps the keyboard's focus in it.
function closeSignIn() {
  byId("login").hidden = true;
  byId("token").value = "";
  tabOf(currentPlace().view).focus();
}

byId("login").onsubmit = (event) => {
  event.preventDefault();
  const entered = byId("token").value.trim();
  // A browser cannot send most other characters in a header, and fails as if the node were unreachable.
  if (!/^[!-~]+$/.test(entered)) return openSignIn("this token is not valid: a token is one word in ASCII");

  token = entered;
  sessionStorage.setItem("neumann-token", token);
  needsToken = false;
  return poll();
};
byId("logout").onclick = () => {
  sessionStorage.removeItem("neumann-token");
  if (hasLoaded) forgetLoadedData();
  else location.reload();
};
document.addEventListener("visibilitychange", poll);
setInterval(poll, 1000);
poll();
