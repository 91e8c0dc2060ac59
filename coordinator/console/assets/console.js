// Live refresh, the copy buttons and the search's shortcut. Every page also works without this script.

const live = document.getElementById('live');
let isPaused = false;

// Updates `node` in place to match `next`, so that focus, scroll positions and open details survive. Children
// correspond if their tag and id are equal. Forms are skipped, because they hold typed text.
function patch(node, next) {
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.data !== next.data) node.data = next.data;
    return;
  }
  if (node.matches('form, button')) return;
  for (const name of new Set([...node.getAttributeNames(), ...next.getAttributeNames()])) {
    const value = next.getAttribute(name);
    if (name === 'open' || value === node.getAttribute(name)) continue;
    if (value === null) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  const remaining = [...node.childNodes];
  for (const wanted of [...next.childNodes]) {
    const index = remaining.findIndex(
      (child) => child.nodeName === wanted.nodeName && child.id === wanted.id,
    );
    if (index < 0) {
      node.insertBefore(wanted, remaining[0] ?? null);
      continue;
    }
    for (const child of remaining.splice(0, index)) child.remove();
    patch(remaining.shift(), wanted);
  }
  for (const child of remaining) child.remove();
}

// Whether a refresh could move or remove what the user is selecting or about to activate.
function isInUse() {
  const isSelecting = getSelection().toString() !== '' && !document.activeElement.matches('input');
  return isSelecting || document.querySelector('tbody :focus-visible, tbody a:hover') !== null;
}

function show(state) {
  live.dataset.state = live.textContent = state;
}

async function refresh() {
  const isHeld = () => isPaused || isInUse();
  try {
    if (!isHeld() && !document.hidden) {
      const response = await fetch(location.href, { signal: AbortSignal.timeout(30_000) });
      const next = new DOMParser().parseFromString(await response.text(), 'text/html');
      if (!isHeld())
        for (const id of ['cluster', 'main']) patch(document.getElementById(id), next.getElementById(id));
    }
    show(isHeld() ? 'Paused' : 'Live');
  } catch {
    show('Offline');
  }
  document.getElementById('offline').hidden = live.dataset.state !== 'Offline';
  setTimeout(refresh, live.dataset.intervalMs);
}

live.hidden = false;
live.addEventListener('click', () => {
  isPaused = !isPaused;
  live.setAttribute('aria-pressed', isPaused);
  show(isPaused ? 'Paused' : 'Live');
});
setTimeout(refresh, live.dataset.intervalMs);

document.addEventListener('click', async ({ target }) => {
  if (!target.matches('.command button')) return;
  const command = target.previousElementSibling;
  try {
    await navigator.clipboard.writeText(command.textContent);
    target.textContent = 'Copied';
    setTimeout(() => (target.textContent = 'Copy'), 1500);
  } catch {
    getSelection().selectAllChildren(command);
  }
});

document.addEventListener('keydown', (event) => {
  const search = document.getElementById('search');
  const isShortcut = event.key === '/' && !event.ctrlKey && !event.metaKey && !event.altKey;
  if (!isShortcut || !search || event.target.matches('input')) return;
  event.preventDefault();
  search.focus();
});

// After Back, a browser restores what was typed before the user left, but the results are those of the page's address.
addEventListener('pageshow', ({ persisted }) => {
  if (persisted) for (const form of document.forms) form.reset();
});

// Only the browser knows the user's time zone.
document.addEventListener('mouseover', ({ target }) => {
  if (target.dataset.unixMs) target.title = new Date(Number(target.dataset.unixMs)).toString();
});
