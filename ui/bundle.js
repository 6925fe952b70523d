// Bundles src into the directory that the argument names. build.sh runs this script.

import { join, relative } from "node:path";
import { build } from "esbuild";

/**
 * A plugin that keeps the code of the first load in one chunk.
 *
 * esbuild writes one chunk for each set of entry points that share code, and each `import()` adds
 * an entry point. The first load would consist of about 25 small files, which compress badly. So
 * each lazily loaded module gets a wrapper that also imports main.tsx, which has run by then.
 */
const oneInitialChunk = {
  name: "one-initial-chunk",
  setup({ onResolve, onLoad }) {
    // The path is relative, so that the output does not depend on the location of the checkout.
    onResolve({ filter: /^\./ }, ({ kind, path, resolveDir }) =>
      kind === "dynamic-import"
        ? { namespace: "lazy", path: relative("src", join(resolveDir, path)) }
        : undefined,
    );
    onLoad({ namespace: "lazy", filter: /./ }, ({ path }) => ({
      contents: `import "./main"; export * from "./${path}";`,
      resolveDir: "src",
    }));
  },
};

await build({
  entryPoints: ["src/main.tsx", "src/main.css", "src/docs.css"],
  outdir: process.argv[2],
  bundle: true,
  minify: true,
  // Lazily loaded modules, such as consoles and charts, become separate files.
  splitting: true,
  chunkNames: "[name]-[hash]",
  format: "esm",
  target: "es2022",
  legalComments: "none",
  loader: { ".woff2": "file" },
  logLevel: "warning",
  plugins: [oneInitialChunk],
});
