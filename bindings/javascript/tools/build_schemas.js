// Compiles the repository's .proto files into src/schemas.json, which ships with the package.

import { writeFileSync } from 'node:fs';
import { fileURLToPath } from 'node:url';
import protobuf from 'protobufjs';

// The schemas import each other by their paths from the repository's root.
const repository = fileURLToPath(new URL('../../../', import.meta.url));
const schemas = new protobuf.Root();
schemas.resolvePath = (importer, path) => repository + path;
schemas.loadSync('kvnode/proto/kvnodepb.proto', { keepCase: true });
writeFileSync(new URL('../src/schemas.json', import.meta.url), JSON.stringify(schemas));
