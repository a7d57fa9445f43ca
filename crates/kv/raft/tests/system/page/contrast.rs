//! Checks the contrast of the text on a page, using the formula from the Web Content Accessibility
//! Guidelines (WCAG).

use super::browser::Browser;

/// A script that returns all text with a contrast ratio below 4.5.
const FAINT: &str = "
const canvas = new OffscreenCanvas(1, 1).getContext('2d', { willReadFrequently: true });
const painted = (colors) => {
  canvas.clearRect(0, 0, 1, 1);
  for (const color of colors) {
    canvas.fillStyle = color;
    canvas.fillRect(0, 0, 1, 1);
  }
  return [...canvas.getImageData(0, 0, 1, 1).data].slice(0, 3);
};
const light = (color) => color
  .map((part) => part / 255)
  .map((part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4))
  .reduce((sum, part, place) => sum + part * [0.2126, 0.7152, 0.0722][place], 0);
const hasWords = (element) =>
  [...element.childNodes].some((node) => node.nodeType === Node.TEXT_NODE && node.data.trim());
const faint = new Set();
for (const element of document.querySelectorAll('body *')) {
  // Text in circles is large.
  if (!hasWords(element) || !element.checkVisibility() || element.matches('.node .name, title')) continue;
  const behind = [];
  for (let at = element; at; at = at.parentElement) behind.unshift(getComputedStyle(at).backgroundColor);
  const style = getComputedStyle(element);
  const ink = element instanceof SVGElement ? style.fill : style.color;
  const [one, other] = [light(painted(behind)), light(painted([...behind, ink]))];
  const contrast = (Math.max(one, other) + 0.05) / (Math.min(one, other) + 0.05);
  if (contrast < 4.5) faint.add(`${element.textContent} (${contrast.toFixed(1)})`);
}
return [...faint].join(', ');
";

/// Returns the texts with too little contrast. The result is empty if there are none.
pub(crate) fn faint_texts(browser: &Browser) -> String {
    browser.run(FAINT).as_str().expect("a list").to_owned()
}
