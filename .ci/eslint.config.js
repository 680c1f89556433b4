import js from "@eslint/js";
import globals from "globals";
import typescript from "typescript-eslint";

export default [
  js.configs.recommended,
  ...typescript.configs.recommended,
  { ignores: ["server/web/src/**"], languageOptions: { globals: globals.node } },
  { files: ["server/web/src/**", "tests/console/**"], languageOptions: { globals: globals.browser } },
];
