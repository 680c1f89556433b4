/** No API. */
package dev.verdict.quarkus.internal;
