// Lets `await using` close an object.

/**
 * Older settings of TypeScript cannot name the symbol, so the method is declared only where they can.
 *
 * @typedef {SymbolConstructor extends { asyncDispose: infer S extends symbol } ? Record<S, () => Promise<void>> : {}} Disposal
 */

/** The base of classes with a method `close`. Where the symbol is missing, bundlers use the registered one. */
export const Closable = /** @type {new () => Disposal} */ (
  /** @type {unknown} */ (
    class {
      /** @this {{ close: () => Promise<void> }} */
      [Symbol.asyncDispose ?? Symbol.for("Symbol.asyncDispose")]() {
        return this.close();
      }
    }
  )
);
