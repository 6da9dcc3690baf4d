/* Ignores a click on a button that has moved under a resting pointer.

   Cards and tables shift when a node comes or goes, or the headline wraps. The click was then meant for another node.
   A button's ``purpose`` says what it does to which nodes, and stays the same when a table is built anew. */

/** A hand that rests on the mouse moves it less than this. */
const RESTING_PIXELS = 8;
/** Where the user has last put the pointer, and the purpose of the button that was there at that moment. */
let aim = null;

const purposeOf = (element) => element?.closest('button')?.purpose;
const purposeAt = (x, y) => purposeOf(document.elementFromPoint(x, y));

function followPointer({ clientX: x, clientY: y }) {
  const hasPageShifted = aim && purposeAt(aim.x, aim.y) !== aim.purpose;
  if (hasPageShifted && Math.hypot(x - aim.x, y - aim.y) < RESTING_PIXELS) return;
  aim = { x, y, purpose: purposeAt(x, y) };
}

function ignoreStrayClick(event) {
  const isByKeyboard = event.detail === 0;
  const purpose = purposeOf(event.target);
  if (isByKeyboard || !aim || !purpose || purpose === aim.purpose) return;
  event.stopPropagation();
  byId('told').className = 'refused';
  write(byId('told'), 'That click was ignored, because the page had shifted under the pointer. Move the pointer, and click again.');
}

addEventListener('pointermove', followPointer);
addEventListener('pointerdown', followPointer);
addEventListener('wheel', () => { aim = null; }, { passive: true });
addEventListener('click', ignoreStrayClick, { capture: true });
