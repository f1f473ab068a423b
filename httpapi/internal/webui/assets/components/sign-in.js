// The form that asks for an API token.

import {useLayoutEffect, useRef} from "preact/hooks";
import {token} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {refresh, update} from "../lib/store.js";

export function SignIn({error}) {
  const input = useRef();
  useLayoutEffect(() => input.current.focus(), []);
  const onSubmit = event => {
    event.preventDefault();
    const entered = input.current.value.trim();
    if (!/^[\x21-\x7e]+$/.test(entered)) {
      update({signIn: {error: "An API token consists of printable ASCII characters, without spaces."}});
      return;
    }
    token.set(entered);
    input.current.value = "";
    refresh();
  };
  return el("main.sign-in", el("form.card", {onSubmit},
    el("h1", "Sign in to kvctrl"),
    el("input", {autocomplete: "username", value: "kvctrl", hidden: true}), // for password managers
    el("label.field", "API token",
      el("input", {ref: input, type: "password", autocomplete: "current-password", required: true})),
    el("p.text-bad", {role: "alert"}, error),
    el("button.primary", "Sign in"),
    el("p.note", "Viewing requires the read role, cache operations require operate, and membership changes require ",
      "admin. The token is kept until you close this tab.")));
}
