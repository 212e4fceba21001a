"use strict";
// The login form of a secure coordinator's dashboard, the user's name, and the banner of a cluster that is not secure.

let isLoggedOut = false;

// Shows who the user is, or the login form. Returns whether the page may show the cluster.
async function checkSession() { // oxlint-disable-line no-unused-vars -- page.js calls it.
  const response = await fetch("api/session").catch(() => undefined);
  if (response?.headers.has("WWW-Authenticate")) showLogin("");
  else if (response?.ok) showSession(await response.json());
  return !isLoggedOut;
}

function showSession({ user, role, can_log_out: canLogOut, warning }) {
  const banner = document.getElementById("banner");
  banner.textContent = warning ?? "";
  banner.hidden = !warning;
  const button = el("button", { type: "button" }, "Log out");
  button.addEventListener("click", () => fetch("api/logout", { method: "POST" }).then(() => location.reload(), (error) => alert(error.message)));
  document.getElementById("user").replaceChildren(user ? `${user} (${role})` : "", ...(canLogOut ? [button] : []));
}

function showLogin(reason) {
  isLoggedOut = true;
  disconnect();
  view?.end?.();
  view = undefined;
  showOutage("");
  document.title = "Log in · Muster";
  document.getElementById("user").replaceChildren();
  // The field has no name, so the browser cannot put the token into a URL.
  const field = el("input", { id: "token", type: "password", autocomplete: "off", required: "" });
  const fault = el("p", { class: "fault", role: "alert" }, reason);
  const form = el("form", { class: "login" },
    el("h1", {}, "Log in"),
    el("label", { for: "token" }, "Token"), field, el("button", {}, "Log in"), fault,
    el("p", {}, "An admin creates a token with ", el("code", {}, "muster token create --role viewer"), "."),
    el("p", {}, "If you have already run ", el("code", {}, "muster login"), ", run ", el("code", {}, "muster dashboard"), " instead. It needs no token."));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    try {
      // A header cannot hold other characters than ASCII.
      const headers = { Authorization: `Bearer ${field.value.trim().replace(/[^ -~]/g, "?")}` };
      const response = await fetch("api/login", { method: "POST", headers });
      if (response.ok) location.reload();
      else fault.textContent = (await response.json()).error;
    } catch {
      fault.textContent = "this coordinator is not responding; try again";
    }
  });
  main.replaceChildren(form);
  field.focus();
}
