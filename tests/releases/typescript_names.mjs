// Prints what a TypeScript module exports, one fact on each line: node typescript_names.mjs FILE [FURTHER_FILE ...]
// The facts of a further file begin with its name, as in "testing: value startNode".

import { createRequire } from "node:module";
import { basename } from "node:path";
import process from "node:process";
import { URL, fileURLToPath } from "node:url";

const sdk = new URL("../../sdk/typescript/", import.meta.url);
const ts = createRequire(sdk)("typescript");
const files = process.argv.slice(2);
const program = ts.createProgram(files, {
  strict: true,
  module: ts.ModuleKind.NodeNext,
  lib: ["lib.es2022.d.ts"],
  types: ["node"],
  typeRoots: [fileURLToPath(new URL("node_modules/@types", sdk))],
});
const checker = program.getTypeChecker();
const print = (fact) => process.stdout.write(`${fact}\n`);

function isPublic(declaration) {
  return (
    declaration &&
    !declaration.getSourceFile().fileName.includes("node_modules") &&
    !(ts.getCombinedModifierFlags(declaration) & ts.ModifierFlags.NonPublicAccessibilityModifier) &&
    !ts.getJSDocTags(declaration).some((tag) => tag.tagName.text === "internal")
  );
}

/** Types are described by their structure, so that one may be renamed or widened. */
function describe(path, type, depth) {
  print(path);
  for (const part of type.isUnion() ? type.types : [type]) {
    if (!(part.flags & (ts.TypeFlags.StructuredOrInstantiable | ts.TypeFlags.Any))) {
      print(`${path}: ${checker.typeToString(part)}`);
    } else if (part.symbol?.name === "Promise" || checker.isArrayType(part)) {
      describe(`${path}${checker.isArrayType(part) ? "[]" : " awaited"}`, checker.getTypeArguments(part)[0], depth);
    } else if (depth > 0) {
      describeMembers(path, part, depth - 1);
    }
  }
}

function describeMembers(path, type, depth) {
  for (const member of type.getProperties()) {
    if (member.name.startsWith("#") || !isPublic(member.declarations?.[0])) continue;
    describe(`${path}.${member.name.replace(/@\d+$/, "")}`, checker.getTypeOfSymbol(member), depth);
  }
  for (const signature of [...type.getCallSignatures(), ...type.getConstructSignatures()]) {
    if (!isPublic(signature.declaration)) continue;
    for (let count = signature.minArgumentCount; count <= signature.parameters.length; count++) {
      print(`${path} takes ${count} arguments`);
    }
    signature.parameters.forEach((one, index) => describe(`${path}(${index})`, checker.getTypeOfSymbol(one), depth));
    describe(`${path}()`, signature.getReturnType(), depth);
  }
}

for (const [place, file] of files.entries()) {
  const prefix = place === 0 ? "" : `${basename(file).split(".")[0]}: `;
  for (const exported of checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(file)))) {
    const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
    if (!isPublic(symbol.declarations[0])) continue;
    if (symbol.flags & ts.SymbolFlags.Value) describe(`${prefix}value ${exported.name}`, checker.getTypeOfSymbol(symbol), 3);
    if (symbol.flags & ts.SymbolFlags.Type) describe(`${prefix}type ${exported.name}`, checker.getDeclaredTypeOfSymbol(symbol), 3);
  }
}
