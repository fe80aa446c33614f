// The parts of other people's libraries that the console uses. The bundle contains only these.
import "bootstrap/dist/css/bootstrap.css";
import "uplot/dist/uPlot.min.css";

export { h, render } from "preact";
export { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
export { html } from "htm/preact";
export {
  defaultKeymap, deleteCharBackwardStrict, history, historyKeymap, insertNewline,
} from "@codemirror/commands";
export { jsonLanguage } from "@codemirror/lang-json";
export { yamlLanguage } from "@codemirror/lang-yaml";
export { HighlightStyle, syntaxHighlighting } from "@codemirror/language";
export { MergeView } from "@codemirror/merge";
export { EditorState } from "@codemirror/state";
export { EditorView, highlightSpecialChars, keymap, lineNumbers } from "@codemirror/view";
export { tags } from "@lezer/highlight";
export { default as uPlot } from "uplot";

import {
  ChevronRight, Database, Download, FileText, Folder, Lock, Moon, Pencil, Plus, Search, Sun, Timer,
  Trash2, TriangleAlert, Undo2, User,
} from "lucide";

export const icons = {
  ChevronRight, Database, Download, FileText, Folder, Lock, Moon, Pencil, Plus, Search, Sun, Timer,
  Trash2, TriangleAlert, Undo2, User,
};
