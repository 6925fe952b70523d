// Fails if the web UI looks up an arbitrary string in a plain object. build.sh runs this script.
//
// Users choose many of the pool's strings, and every object inherits keys such as "__proto__" and
// "constructor". Neither Biome nor the type checker has a rule for this. A key whose type lists its
// values is allowed, unless that type comes from a cast.

import { createRequire } from "node:module";
import { relative, resolve } from "node:path";
import { SyntaxKind } from "typescript/ast";
import { API, TypeFlags } from "typescript/sync";

// TypeScript needs this function, which Debian 12's Node.js 18 lacks.
process.getBuiltinModule ??= createRequire(import.meta.url);

const api = new API({ cwd: process.cwd() });
const config = resolve("tsconfig.json");
const { program, checker } = api
  .createSnapshot({ openProjects: [config] })
  .getConfiguredProject(config);

/** Return the key if `node` is `object[key]`, `key in object` or `{ [key]: name } = object`. */
function keyOf(node) {
  if (node.kind === SyntaxKind.ElementAccessExpression)
    return node.parent.kind === SyntaxKind.DeleteExpression ? undefined : node.argumentExpression;
  if (node.kind === SyntaxKind.BindingElement) return node.propertyName?.expression;
  return node.operatorToken?.kind === SyntaxKind.InKeyword ? node.left : undefined;
}

const isArbitrary = (key) =>
  key.kind === SyntaxKind.AsExpression ||
  checker.getTypeAtLocation(key).flags & (TypeFlags.String | TypeFlags.Any);

function check(node, file) {
  const key = keyOf(node);
  if (key && isArbitrary(key)) {
    const line = file.text.slice(0, key.end).split("\n").length;
    console.error(`${relative(".", file.fileName)}:${line}: use lookUp() or a Map for this key`);
    process.exitCode = 1;
  }
  node.forEachChild((child) => void check(child, file));
}

for (const name of program.getSourceFileNames()) {
  if (!/^src\/(?!untrusted\.ts$).*\.tsx?$/.test(relative(".", name))) continue;
  const file = program.getSourceFile(name);
  check(file, file);
}
api.close();
