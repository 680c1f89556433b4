/** Helpers of the transaction manager, some shared with the starter. It is no API, and can change in any release. */
package dev.verdict.jta.internal;
