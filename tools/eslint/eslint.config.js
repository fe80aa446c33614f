// ESLint's recommended rules, for tools/linters.py. The paths are relative to the repository.

import js from '@eslint/js';
import globals from 'globals';

const BROWSER = ['kvnode/console/static/**'];

export default [
  js.configs.recommended,
  { files: BROWSER, languageOptions: { globals: globals.browser } },
  { ignores: BROWSER, languageOptions: { globals: globals.node } },
];
