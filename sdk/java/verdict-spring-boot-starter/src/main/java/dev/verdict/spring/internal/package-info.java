/** Helpers of the starter, and all uses of Spring's internals. It is no API, and can change in any release. */
package dev.verdict.spring.internal;
