// Declares the types of dist/proglog.js, because that file exists only after a build.
declare module "*/dist/proglog.js" {
  export const Directory: typeof import("./src/module.js").Directory;
  export default function init(options?: { module_or_path?: URL | string | Response | undefined }): Promise<import("./src/exports.js").Exports>;
}

declare module "*/dist/state_files.js" {
  export const STATE_FILES: string[];
}

// TypeScript's types for pages leave out synchronous access to files, because only dedicated workers have it.

/** https://fs.spec.whatwg.org/#api-filesystemsyncaccesshandle */
interface FileSystemSyncAccessHandle {
  read(buffer: Uint8Array, options: { at: number }): number;
  write(buffer: Uint8Array, options: { at: number }): number;
  truncate(bytes: number): void;
  getSize(): number;
  flush(): void;
  close(): void;
}

interface FileSystemFileHandle {
  createSyncAccessHandle(): Promise<FileSystemSyncAccessHandle>;
}

// When build.js makes dist/inline.js, it replaces these imports with the worker and the wasm module as text.
declare module "proglog:*" {
  const text: string;
  export default text;
}
