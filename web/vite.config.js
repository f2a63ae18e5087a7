// Builds the dashboard into few files with fixed names, which the server contains (src/daemon/rest/dashboard.rs).
import { readFileSync } from 'node:fs'
import { defineConfig } from 'vite'

/** Licences of the packages in the built files, which must accompany each copy. */
const LICENCES = ['preact', 'uplot'].map((name) => `${name}\n\n${readFileSync(`node_modules/${name}/LICENSE`, 'utf8').trim()}`)

export default defineConfig({
  // Relative links also work behind a proxy that serves the dashboard in a folder.
  base: './',
  oxc: { jsx: { runtime: 'automatic', importSource: 'preact' } },
  build: {
    target: 'es2022',
    modulePreload: false,
    rolldownOptions: {
      output: { entryFileNames: 'app.js', assetFileNames: 'app[extname]', postBanner: `/*!\n${LICENCES.join('\n\n')}\n*/` },
    },
  },
  // `npm run dev` serves the source, with the data of a running server. That refuses requests from pages with
  // another host name than the one in the request.
  server: { proxy: { '/api': { target: process.env.PGBALANCER_URL ?? 'http://localhost:8080', changeOrigin: false } } },
})
