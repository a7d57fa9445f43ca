// The form for a name and a password, and the user in the line at the top.

import { ask, beginLogin, endLogin, hasToken } from "./api.js";
import { byId, setText } from "./dom.js";

export function showLogin(note) {
  const form = byId("login");
  form.hidden = false;
  byId("link").hidden = true;
  document.title = "log in · raft";
  setText(byId("login-note"), note);
  byId("name").focus();
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const button = form.querySelector("button");
    button.disabled = true;
    try {
      const login = { name: byId("name").value, password: byId("password").value };
      beginLogin((await ask("/v3/auth/authenticate", login)).token);
    } catch (failure) {
      const isWrong = /wrong name|authentication failed/.test(failure.message);
      setText(byId("login-problem"), isWrong ? "The name or the password is wrong." : failure.message);
      button.disabled = false;
      byId("password").select();
    }
  });
}

export function showUser({ user }) {
  setText(byId("user"), user ?? "");
  // The browser keeps a certificate until it is closed.
  byId("logout").hidden = !hasToken();
  byId("logout").addEventListener("click", () => {
    // The address may name a key.
    history.replaceState(null, "", location.pathname);
    endLogin("You have logged out.");
  });
}
