/** Helpers of the client. It is no API, and can change in any release. */
package dev.verdict.internal;
