/** build-embedded.mjs writes this module. A bundler takes it along, which it would not do with files. */

/** verdict.binpb, in base64. */
export declare const DESCRIPTORS: string;
/** The `.sql` files, by name. */
export declare const SCHEMAS: Record<string, string>;
/** rpc/hold-worker.ts with its imports, as one script. */
export declare const HOLD_WORKER: string;
