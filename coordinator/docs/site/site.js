// On a phone, site.css stacks the cells of a row, each with its column's heading.
for (const table of document.querySelectorAll('.content table')) {
  const headings = [...table.tHead.rows[0].cells].map((cell) => cell.textContent);
  for (const cell of table.querySelectorAll('td')) cell.dataset.heading = headings[cell.cellIndex];
}

// A short flag does not break at its hyphens, and a long name can break after an underscore.
for (const code of document.querySelectorAll('.content td code')) {
  const text = code.textContent;
  if (text.length <= 24) code.style.whiteSpace = 'nowrap';
  else if (text.length > 32)
    code.replaceChildren(...text.split(/(?<=_)/).flatMap((part) => [part, document.createElement('wbr')]));
}

mermaid.initialize({ startOnLoad: true, theme: 'neutral', sequence: { noteMargin: 16 } });
