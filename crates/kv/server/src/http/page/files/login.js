// The login form, and the user's name in the header.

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
  // A browser keeps using a client certificate until the browser is closed.
  byId("logout").hidden = !hasToken();
  byId("logout").addEventListener("click", () => {
    // The URL may contain the name of a key.
    history.replaceState(null, "", location.pathname);
    endLogin("You have logged out.");
  });
}
