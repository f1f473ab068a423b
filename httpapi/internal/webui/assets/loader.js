// Loads the ES modules in moduleSources. They are part of the document, so that a load balancer cannot mix the files
// of two versions during an upgrade. Imports must not form a cycle.

const moduleUrls = new Map();

// moduleUrl returns a URL from which the module with the given path can be imported.
function moduleUrl(path) {
  if (!moduleUrls.has(path)) {
    if (!(path in moduleSources)) throw new Error("no module " + path);
    const resolve = name => name.startsWith(".") ? new URL(name, "file:///" + path).pathname.slice(1) : name;
    const source = moduleSources[path].replace(/^(import\s*\{[^}]*\}\s*from\s*)"([^"]+)"/gm,
      (_, statement, name) => `${statement}"${moduleUrl(resolve(name))}"`);
    const blob = new Blob([source, "\n//# sourceURL=", path], {type: "text/javascript"});
    moduleUrls.set(path, URL.createObjectURL(blob));
  }
  return moduleUrls.get(path);
}

import(moduleUrl("main.js"));
