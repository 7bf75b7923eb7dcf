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

// Adds the placeholder for a token to a command that the node has built, if it needs one. The node does not know where
// the operator keeps a token of its tokens_file. The option follows the command's name, because none may follow "--".
function withTokenOption(command) {
  if (command.includes(" --token-file ")) return command;
  // A line may have several commands. Quoted text is matched only to skip it.
  return command.replace(/"'"|'[^']*'|(?:^|&& )neumann-admin ([\w-]+)/g, (found, name) => {
    const placeholder = name && (optionsOf(name) ?? optionsOf("jobs"))["--token-file"];
    return placeholder ? `${found} --token-file ${placeholder}` : found;
  });
}

// Puts a command into a <pre>. Each word is an element, so that a line does not break at the hyphens of an option.
function showCommand(target, command) {
  const words = (text) => text.split(" ").flatMap((word) => [" ", element("span", {}, word)]);
  rebuildFrom(command, target, (text) => (text ? words(text).slice(1) : []));
}

function commandBox(command) {
  const text = element("pre", {});
  showCommand(text, command);
  return element("div", { className: "command" }, text, element("button", { className: "copy" }, "Copy"));
}

showCommand(byId("rejoin-command"), byId("rejoin-command").textContent); // page.py has put it there as plain text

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
