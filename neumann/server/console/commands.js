// Builds the shell commands that the console prints, and copies them. Nothing follows a command on its line.

// Quotes one word of a shell command. Control characters become escapes, because a terminal would act on them when they
// are pasted.
function quoted(word) {
  if (/^(?!=)[\w@%+=:,./-]+$/.test(word)) return word; // zsh expands a leading =
  if (word.search(INVISIBLE) < 0) return `'${word.replaceAll("'", `'\\''`)}'`;
  const octal = (text) =>
    [...new TextEncoder().encode(text)].map((byte) => `\\${byte.toString(8).padStart(3, "0")}`).join("");
  return `$'${word.replace(/['\\!]/g, octal).replace(INVISIBLE, octal)}'`;
}

const optionsOf = (name) => JSON.parse(byId("command-options").content)[name];

// Returns the words of a command for this node: `words`, and then the options that name its store. page.py has put those
// into the page, with placeholders for what only a signed-in user may know.
function adminWords(name, ...words) {
  const options = optionsOf(name);
  const known = {
    // A restore has it among its `words`. A link can show a command before the listing has arrived.
    "--repo": name === "restore" ? "" : (listing?.repo ?? status.repository),
    "--encryption-key-file": status.encryption_key_file,
  };
  const added = Object.entries(options).map(([option, value]) => [option, value && (known[option] ?? value)]);
  const end = words.at(-2) === "--" ? -2 : words.length; // no option may follow "--"
  const storeWords = added.filter(([, value]) => value).flat();
  return ["neumann-admin", name, ...words.slice(0, end), ...storeWords, ...words.slice(end)];
}

const adminCommand = (...words) =>
  adminWords(...words)
    .map(quoted)
    .join(" ");

// Returns the sentence that explains the placeholder for a token in a command, or "" if the command has none.
function tokenAdvice(name, role) {
  const placeholder = optionsOf(name)["--token-file"];
  return placeholder ? `Replace ${placeholder} with a file that holds a token with the role ${role}.` : "";
}

function commandBox(command) {
  const copy = element("button", { className: "copy" }, "Copy");
  return element("div", { className: "command" }, element("pre", {}, command), copy);
}

// A Copy button copies the text of the element before it.
// The clipboard API exists only on HTTPS and localhost; copying a selection works everywhere.
document.addEventListener("click", async ({ target }) => {
  if (!target.matches(".copy")) return;
  const source = target.previousElementSibling;
  getSelection().selectAllChildren(source);
  const isCopied = await navigator.clipboard?.writeText(source.textContent).then(
    () => true,
    () => false,
  );
  target.textContent = isCopied || document.execCommand("copy") ? "Copied" : "Press Ctrl+C";
  setTimeout(() => setText(target, "Copy"), 2000);
});
