//test:tier gate
package trace
