// Tooltips for Raft's terms. Their texts come from the glossary in the page, which also serves touch screens and keyboards.

const DEFINITIONS = new Map([...document.querySelectorAll("#glossary dt")].map((term) =>
  [term.textContent, term.nextElementSibling.textContent.replace(/\s+/g, " ")]));

/** Returns the definition of a term, such as `no-op`, or an empty string if the glossary has none. */
export function explain(term) {
  return DEFINITIONS.get(term) ?? "";
}

for (const element of document.querySelectorAll("[data-explained]")) element.title = explain(element.dataset.explained);
