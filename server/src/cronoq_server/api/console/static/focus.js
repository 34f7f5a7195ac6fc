// Keeps a keyboard user's place when the focused control is disabled, hidden or removed.

const isUsable = (element) => !element.disabled && element.checkVisibility();

const TYPING_PAUSE_MS = 2000;
let typedAt = -Infinity;

// Whether a key continues the typing into a field that has gone, and so is no shortcut.
export function isStrayKey() {
  const isStray = performance.now() - typedAt < TYPING_PAUSE_MS;
  if (isStray) typedAt = performance.now();
  return isStray;
}

// A dialog stops being modal when a render moves it, as when its item moves in a list or the buttons before it go.
function restoreModals(focused) {
  for (const dialog of document.querySelectorAll("dialog[open]:not(:modal)")) {
    // Unlike `close()`, this sends no event that would end the dialog's work.
    dialog.open = false;
    dialog.showModal();
    if (dialog.contains(focused ?? null)) focused.focus();
  }
}

// The focus goes to the nearest remaining ancestor. On another button, a held key would act again.
export function keepFocusIn(root) {
  let path = [];
  root.addEventListener("focusin", (event) => { path = event.composedPath().filter((one) => one instanceof Element); });
  new MutationObserver(() => {
    restoreModals(path[0]);
    const [focused, ...ancestors] = path;
    if (!focused || ![focused, document.body].includes(document.activeElement) || isUsable(focused)) return;
    const nearest = ancestors.find(isUsable);
    if (!nearest?.closest("main")) return;
    if (focused.matches("textarea")) typedAt = performance.now();
    if (nearest.tabIndex < 0) nearest.tabIndex = -1;
    nearest.focus({ preventScroll: true });
  }).observe(root, { subtree: true, childList: true, attributeFilter: ["disabled", "open"] });
}
