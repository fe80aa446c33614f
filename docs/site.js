// The search reads a leading "-" as "without this word", so it would never find a flag such as --prune.
document.querySelector('.md-search__input').addEventListener('input', ({ target }) => {
  target.value = target.value.replace(/(^|\s)-+(?=\w)/g, '$1');
});
