// Shows one language in each set of tabs that build.py has marked. Without this script, the tabs are plain subsections.
(() => {
  const LANGUAGES = ['Rust', 'Java', 'Go', 'Python', 'TypeScript'];
  const STORAGE_KEY = 'synod-language';

  function select(language) {
    for (const tab of document.querySelectorAll('.tabs [role=tab]')) {
      const isSelected = tab.textContent === language;
      tab.ariaSelected = isSelected;
      tab.tabIndex = isSelected ? 0 : -1;
      document.getElementById(tab.getAttribute('aria-controls')).hidden = !isSelected;
    }
    try {
      localStorage.setItem(STORAGE_KEY, language);
    } catch {
      // The browser blocks storage, so the choice lasts only for this page.
    }
  }

  function storedLanguage() {
    try {
      return LANGUAGES.find((language) => language === localStorage.getItem(STORAGE_KEY));
    } catch {
      return undefined;
    }
  }

  // The sets above this one change their heights too, which would move the tab away from under the pointer.
  function activate(tab) {
    const top = tab.getBoundingClientRect().top;
    select(tab.textContent);
    scrollBy({ top: tab.getBoundingClientRect().top - top, behavior: 'instant' });
    tab.focus({ preventScroll: true });
  }

  function onKeyDown(event) {
    const tabs = [...event.currentTarget.children];
    const current = tabs.indexOf(event.target);
    const next = { ArrowLeft: current - 1, ArrowRight: current + 1, Home: 0, End: -1 }[event.key];
    if (next === undefined || event.altKey || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    // mdBook turns the page on the arrow keys.
    event.stopPropagation();
    activate(tabs.at(next % tabs.length));
  }

  // Moves each subsection into a panel, which replaces its heading and takes over its anchor.
  function takePanels(set) {
    const panels = new Map();
    let panel;
    for (const element of [...set.children]) {
      if (element.matches('h2, h3, h4')) {
        panel = Object.assign(document.createElement('div'), { id: element.id });
        panels.set(element.textContent.split(':')[0], panel);
        element.remove();
      } else {
        panel.append(element);
      }
    }
    return panels;
  }

  // Every set has every tab, so that the reader's language stays selected where a section has nothing for it.
  function emptyPanel(language, id) {
    const panel = Object.assign(document.createElement('div'), { id, className: 'empty' });
    panel.innerHTML = `<p>This section has nothing specific to ${language}.</p>`;
    return panel;
  }

  function build(set, number) {
    const panels = takePanels(set);
    const list = Object.assign(document.createElement('div'), { role: 'tablist', ariaLabel: 'Language' });
    list.addEventListener('keydown', onKeyDown);
    set.append(list);
    for (const language of LANGUAGES) {
      const panel = panels.get(language) ?? emptyPanel(language, `tabs-${number}-${language}`);
      Object.assign(panel, { role: 'tabpanel', ariaLabel: language, tabIndex: 0 });
      const tab = Object.assign(document.createElement('button'), { role: 'tab', textContent: language });
      tab.setAttribute('aria-controls', panel.id);
      tab.addEventListener('click', () => activate(tab));
      list.append(tab);
      set.append(panel);
    }
  }

  // A search result or a link can lead to a tab that is hidden.
  function revealTarget() {
    const panel = document.getElementById(location.hash.slice(1));
    if (panel?.role !== 'tabpanel') return;
    select(panel.ariaLabel);
    panel.scrollIntoView();
  }

  document.querySelectorAll('.tabs').forEach(build);
  // A language's own pages, such as its quickstart, select that language for the pages that follow.
  const ofPage = LANGUAGES.find((language) =>
    location.pathname.includes(`/develop/${language.toLowerCase()}/`),
  );
  select(ofPage ?? storedLanguage() ?? LANGUAGES[0]);
  revealTarget();
  addEventListener('hashchange', revealTarget);
})();
