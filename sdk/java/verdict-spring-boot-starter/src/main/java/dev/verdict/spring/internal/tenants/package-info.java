/** Keeps each session with its tenant on a shared connection. It is no API, and can change in any release. */
package dev.verdict.spring.internal.tenants;
