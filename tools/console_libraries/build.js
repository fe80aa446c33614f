// Bundles the console's libraries into kvnode/console/static/vendor, with their licenses.
// The result is committed, so that users need no Node.js. After changing a version or libraries.js:
//
//     npm ci --ignore-scripts && node build.js [FOLDER]
import { readFileSync, readdirSync, writeFileSync } from "node:fs";
import { build } from "esbuild";

const outdir = process.argv[2] ?? "../../kvnode/console/static/vendor";
const { metafile } = await build({
  entryPoints: ["libraries.js"], outdir, bundle: true, minify: true, format: "esm",
  target: "es2022", legalComments: "none", metafile: true,
});

const files = Object.values(metafile.outputs).flatMap((output) => Object.keys(output.inputs));
const packageOf = (file) => file.match(/.*node_modules\/(@[^/]+\/)?[^/]+/)?.[0];
const folders = new Set(files.map(packageOf).filter(Boolean));
const licenses = [...folders].sort().map((folder) => {
  const { name, version, license } = JSON.parse(readFileSync(`${folder}/package.json`));
  const file = readdirSync(folder).find((file) => /^licen[sc]e/i.test(file));
  const text = readFileSync(`${folder}/${file}`, "utf8").trim();
  return `==== ${name} ${version} (${license})\n\n${text}\n`;
});
writeFileSync(`${outdir}/LICENSES.txt`, licenses.join("\n"));
